//! Ports on loopback that nothing listens on.

use std::fs;
use std::iter::Chain;
use std::net::TcpListener;
use std::ops::Range;

use anyhow::{Context as _, Result, bail, ensure};

/// Hands out addresses, each of them once.
#[derive(Debug, Clone)]
pub struct Ports {
    range: Range<u16>,
    /// The ports that were not tried yet.
    left: Chain<Range<u16>, Range<u16>>,
}

impl Ports {
    /// Ports of a range. Runs side by side begin at different places of it.
    pub fn new(range: Range<u16>) -> Self {
        let first = range.start + (std::process::id().wrapping_mul(331) % range.len().max(1) as u32) as u16;
        Self { left: (first..range.end).chain(range.start..first), range }
    }

    /// Refuses a range that overlaps the one that the system gives to outgoing
    /// connections: one of them could take the port of a node that is down, and who calls
    /// that node could even reach itself.
    pub fn check(&self) -> Result<()> {
        let path = "/proc/sys/net/ipv4/ip_local_port_range";
        let text = fs::read_to_string(path).with_context(|| format!("reading {path}"))?;
        let mut ends = text.split_whitespace().map(str::parse::<u16>);
        let (Some(Ok(first)), Some(Ok(last))) = (ends.next(), ends.next()) else {
            bail!("{path} is {text:?}");
        };
        let Range { start, end } = self.range;
        ensure!(
            last < start || end <= first,
            "ports {start} to {end} overlap those for outgoing connections, {first} to {last}"
        );
        Ok(())
    }

    /// An address that nothing listens on at this moment.
    pub fn address(&mut self) -> Result<String> {
        let mut addresses = self.left.by_ref().map(|port| format!("127.0.0.1:{port}"));
        let free = addresses.find(|address| TcpListener::bind(address).is_ok());
        free.with_context(|| format!("no port of {:?} is left", self.range))
    }
}
