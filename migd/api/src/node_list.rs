//! Lists of nodes as Slurm writes them: `node[1-3,07],gpu`.

use crate::MAX_PLACES;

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
        let wrong = || format!("`{}` is no list of nodes (like node[1-3,7])", crate::files::shortened(&word));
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

#[cfg(test)]
mod tests {
    use super::*;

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
