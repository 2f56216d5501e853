//! Allocation of free loopback ports.

use std::fs;
use std::iter::Chain;
use std::net::{TcpListener, UdpSocket};
use std::ops::Range;

use anyhow::{Context as _, Result, bail, ensure};

/// Allocates addresses, each at most once, and none that a concurrent run uses.
#[derive(Debug)]
pub struct Ports {
    range: Range<u16>,
    /// The ports not yet tried.
    untried: Chain<Range<u16>, Range<u16>>,
    /// A UDP socket bound to each allocated port number. It reserves the address against other runs while no
    /// TCP listener is bound.
    claims: Vec<UdpSocket>,
}

impl Ports {
    /// Creates an allocator for `range`. Concurrent runs start at different offsets.
    pub fn new(range: Range<u16>) -> Self {
        let first = range.start + (std::process::id().wrapping_mul(331) % range.len().max(1) as u32) as u16;
        Self { untried: (first..range.end).chain(range.start..first), range, claims: Vec::new() }
    }

    /// Rejects a range that overlaps the ephemeral port range. An outgoing connection could otherwise take
    /// the port of a node that is down, and a client of that node could even connect to itself.
    pub fn check(&self) -> Result<()> {
        let path = "/proc/sys/net/ipv4/ip_local_port_range";
        let text = fs::read_to_string(path).with_context(|| format!("reading {path}"))?;
        let mut ends = text.split_whitespace().map(str::parse::<u16>);
        let (Some(Ok(first)), Some(Ok(last))) = (ends.next(), ends.next()) else {
            bail!("cannot parse {path}: {text:?}");
        };
        let Range { start, end } = self.range;
        ensure!(
            last < start || end <= first,
            "ports {start} to {end} overlap the ephemeral port range, {first} to {last}"
        );
        Ok(())
    }

    /// Allocates an address on which nothing currently listens.
    pub fn address(&mut self) -> Result<String> {
        let mut addresses = self.untried.by_ref().map(|port| format!("127.0.0.1:{port}"));
        let free = addresses.find_map(|address| {
            let claim = UdpSocket::bind(&address).ok()?;
            TcpListener::bind(&address).is_ok().then_some((address, claim))
        });
        let (address, claim) = free.with_context(|| format!("no free port in {:?}", self.range))?;
        self.claims.push(claim);
        Ok(address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_runs_get_distinct_addresses() {
        let [mut one, mut other] = [(); 2].map(|()| Ports::new(20_000..27_000));
        assert_ne!(one.address().unwrap(), other.address().unwrap());
    }
}
