//! Names of nodes, and lists of them as Slurm writes them: `node[1-3,07],gpu`.

use crate::{MAX_PLACES, NodeInfo};

/// The node that a user means by its name, number or address. `here` and `home` mean the node called `own`.
pub fn find<'a>(nodes: &'a [NodeInfo], own: &str, text: &str) -> Option<&'a NodeInfo> {
    nodes.iter().find(|node| match text {
        "here" | "home" => node.name == own,
        _ => {
            let ip = node.address.rsplit_once(':').map(|(ip, _)| ip);
            node.name == text || node.number.to_string() == text || node.address == text || ip == Some(text)
        }
    })
}

/// The words of a list, with each range in brackets written out.
pub fn expand(list: &str) -> Result<Vec<String>, String> {
    let mut depth = 0;
    let is_between_words = |letter: char| {
        depth += i32::from(letter == '[') - i32::from(letter == ']');
        letter == ',' && depth == 0
    };
    let mut due: Vec<String> = list.split(is_between_words).map(|word| word.trim().into()).collect();
    due.reverse();
    let mut words = Vec::new();
    while let Some(word) = due.pop() {
        let wrong = || format!("`{}` is no list of nodes (like node[1-3,7])", crate::shortened(&word));
        let Some((before, rest)) = word.split_once('[') else {
            words.extend(Some(word).filter(|word| !word.is_empty()));
            continue;
        };
        let (ranges, after) = rest.split_once(']').ok_or_else(wrong)?;
        for range in ranges.rsplit(',').map(str::trim) {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            let numbers =
                first.parse::<u32>().ok().zip(last.parse::<u32>().ok()).filter(|(from, to)| from <= to);
            let (from, to) = numbers.ok_or_else(wrong)?;
            if words.len() + due.len() + (to - from) as usize >= MAX_PLACES {
                return Err(format!("the list has more than {MAX_PLACES} nodes; name a class"));
            }
            due.extend(
                (from..=to)
                    .rev()
                    .map(|number| format!("{before}{number:0width$}{after}", width = first.len())),
            );
        }
    }
    Ok(words)
}

/// The list that [`expand`] turns into these names, in their order.
pub fn compress<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    let split = |name: &'a str| {
        let (stem, digits) =
            name.split_at(name.trim_end_matches(|letter: char| letter.is_ascii_digit()).len());
        (stem, digits, digits.parse::<u32>().ok())
    };
    let names: Vec<_> = names.into_iter().map(split).collect();
    let groups = names.chunk_by(|one, next| one.0 == next.0 && one.2.is_some() && next.2.is_some());
    let words = groups.map(|group| {
        if let [(stem, digits, _)] = group {
            return format!("{stem}{digits}");
        }
        let runs = group.chunk_by(|one, next| {
            let following = u64::from(one.2.unwrap_or_default()) + 1;
            next.1 == format!("{following:0width$}", width = one.1.len())
        });
        let ranges = runs.map(|run| match run {
            [first, .., last] => format!("{}-{}", first.1, last.1),
            _ => run[0].1.into(),
        });
        format!("{}[{}]", group[0].0, Vec::from_iter(ranges).join(","))
    });
    Vec::from_iter(words).join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_put_into_brackets_in_their_order() {
        for list in ["", "a", "n1", "n[08-10,3],gpu,r1n[9-11]", "n[2,1],n,n[1,02]", "n99999999999,n1"] {
            assert_eq!(compress(expand(list).expect("read").iter().map(String::as_str)), list);
        }
    }

    #[test]
    fn brackets_are_written_out() {
        assert_eq!(
            expand("n[08-10,3], gpu,r[1-2]n[1-2],").map(|all| all.join(" ")).as_deref(),
            Ok("n08 n09 n10 n3 gpu r1n1 r1n2 r2n1 r2n2")
        );
        for wrong in ["n[", "n[]", "n[3-1]", "n[a]", "n[1-4294967295]", "n[1-99][1-99]"] {
            assert!(expand(wrong).is_err(), "{wrong}");
        }
    }
}
