//! The ranges of the setting `job_addresses`.

use std::net::IpAddr;
use std::ops::RangeInclusive;

pub(super) const WANTED: &str =
    "an address, a range such as 10.0.0.200-10.0.0.220, or a network such as 10.0.0.192/27";

/// Reads an address, the first and last of a range, or a network.
pub(super) fn parse(text: &str) -> Option<RangeInclusive<IpAddr>> {
    if let Ok(network) = text.parse::<ipnet::IpNet>() {
        return (network == network.trunc()).then(|| network.network()..=network.broadcast());
    }
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let (first, last): (IpAddr, IpAddr) = (first.trim().parse().ok()?, last.trim().parse().ok()?);
    (first.is_ipv4() == last.is_ipv4() && first <= last).then_some(first..=last)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_has_what_it_names_and_no_more() {
        let has = |range, ip: &str| {
            parse(range).expect("a range").contains(&ip.parse::<IpAddr>().expect("an address"))
        };
        assert!(has("10.0.0.192/27", "10.0.0.223") && !has("10.0.0.192/27", "10.0.0.224"));
        assert!(has("10.0.0.9 - 10.0.1.2", "10.0.0.200") && !has("10.0.0.9-10.0.1.2", "10.0.0.8"));
        assert!(
            has("fd00::100/120", "fd00::1ff") && has("fd00::7", "fd00::7") && !has("0.0.0.0/0", "fd00::7")
        );
        for wrong in ["", "10.0.0.200/24", "10.0.0.9-10.0.0.8", "10.0.0.1-fd00::1", "10.0.0.200-220", "node1"]
        {
            assert_eq!(parse(wrong), None, "{wrong}");
        }
    }
}
