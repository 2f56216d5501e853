//! Ports on loopback that nothing listens on.

use std::fs;
use std::iter::Chain;
use std::net::{TcpListener, UdpSocket};
use std::ops::Range;

use anyhow::{Context as _, Result, bail, ensure};

/// Hands out addresses, each of them once, and none that a run beside this one has.
#[derive(Debug)]
pub struct Ports {
    range: Range<u16>,
    /// The ports that were not tried yet.
    left: Chain<Range<u16>, Range<u16>>,
    /// The UDP port of the same number, for each that was handed out. It tells other runs that the address is
    /// taken while nothing listens on it.
    claims: Vec<UdpSocket>,
}

impl Ports {
    /// Ports of a range. Runs side by side begin at different places of it.
    pub fn new(range: Range<u16>) -> Self {
        let first = range.start + (std::process::id().wrapping_mul(331) % range.len().max(1) as u32) as u16;
        Self { left: (first..range.end).chain(range.start..first), range, claims: Vec::new() }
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
        let free = addresses.find_map(|address| {
            let claim = UdpSocket::bind(&address).ok()?;
            TcpListener::bind(&address).is_ok().then_some((address, claim))
        });
        let (address, claim) = free.with_context(|| format!("no port of {:?} is left", self.range))?;
        self.claims.push(claim);
        Ok(address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_runs_get_different_addresses_before_anything_listens() {
        let [mut one, mut other] = [(); 2].map(|()| Ports::new(20_000..27_000));
        assert_ne!(one.address().unwrap(), other.address().unwrap());
    }
}
