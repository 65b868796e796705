//! Validates member addresses, and expands the ranges in `cluster.nodes`, as in `kvd-{0..2}.kvd:7490`.

use std::net::IpAddr;

use http::uri::Authority;

/// The maximum length of the list of nodes. A longer list is almost certainly a typo.
const NODES_MAX: usize = 1_000;

/// Returns the address of every node, in order. Each pattern may have one range.
pub(super) fn expand(patterns: &[String]) -> Result<Vec<String>, String> {
    let mut nodes = Vec::new();
    for pattern in patterns {
        let Some((before, rest)) = pattern.split_once('{') else {
            nodes.push(pattern.clone());
            continue;
        };

        let range = rest.split_once('}').and_then(|(range, after)| {
            let (first, last) = range.split_once("..")?;
            // As in a shell, a leading zero gives all numbers the same width.
            let width = if first.starts_with('0') { first.len() } else { 0 };
            let numbers = first.parse::<u32>().ok()?..=last.parse().ok()?;
            (!numbers.is_empty() && !after.contains('{')).then_some((numbers, width, after))
        });
        let (numbers, width, after) = range
            .ok_or_else(|| format!("expected one ascending range such as kvd-{{0..2}}:7490, found {pattern:?}"))?;
        nodes.extend(numbers.take(NODES_MAX + 1).map(|number| format!("{before}{number:0width$}{after}")));
    }

    if nodes.len() > NODES_MAX {
        return Err(format!("expected at most {NODES_MAX} nodes"));
    }
    for (index, address) in nodes.iter().enumerate() {
        member_address_error(address).map_or(Ok(()), Err)?;
        if nodes[..index].contains(address) {
            return Err(format!("{address} is listed twice"));
        }
    }
    Ok(nodes)
}

/// Returns an error message if other members could not connect to `address`.
pub fn member_address_error(address: &str) -> Option<String> {
    let authority = address.parse::<Authority>().ok();
    let is_valid = authority.is_some_and(|authority| {
        let is_unspecified =
            authority.host().trim_matches(['[', ']']).parse().is_ok_and(|ip: IpAddr| ip.is_unspecified());
        !authority.host().is_empty() && !is_unspecified && authority.port_u16().is_some_and(|port| port > 0)
    });
    let advice = "use a HOST:PORT that other members can reach, such as 10.0.0.1:7490";
    (!is_valid).then(|| format!("invalid member address {address:?}; {advice}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expanded(patterns: &str) -> Result<String, String> {
        expand(&Vec::from_iter(patterns.split(',').map(str::to_owned))).map(|nodes| nodes.join(" "))
    }

    #[test]
    fn ranges_are_expanded_in_order() {
        assert_eq!(expanded("kvd-{0..2}.kvd:1,[::1]:2").unwrap(), "kvd-0.kvd:1 kvd-1.kvd:1 kvd-2.kvd:1 [::1]:2");
        assert_eq!(expanded("n{09..10}:1,h:{9..10}").unwrap(), "n09:1 n10:1 h:9 h:10");
    }

    #[test]
    fn mistakes_are_named() {
        for (patterns, cause) in [
            ("n{2..0}:1", "ascending range"),
            ("n{0..2:1", "ascending range"),
            ("n{0..1}:{1..2}", "one ascending range"),
            ("n{0..4000000000}:1", "at most 1000"),
            ("n{0..2}", "invalid member address \"n0\""),
            ("n{0..2}:1,n1:1", "n1:1 is listed twice"),
        ] {
            assert!(expanded(patterns).unwrap_err().contains(cause), "{patterns}");
        }
    }
}
