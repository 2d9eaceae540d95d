//! The options of Slurm's and Grid Engine's commands.
//!
//! They come from directives, variables and the command line, and the last one wins. Grid Engine writes whole words behind one
//! dash. clap does neither, so they are read here from tables, into a list in their order. clap still writes the help.
//!
//! An option's *spelling* is its names, separated by `|`, and then `=` for each value that it takes, or `?` if a value may be
//! attached: `job-name|J=`. Its first name stands for all.

use crate::stop::Stop;
use queue_api::{Dialect, Text};

/// Spellings, each with its help.
pub type Table = &'static [(&'static str, &'static str)];

/// What one command takes.
#[derive(Debug)]
pub struct Syntax {
    pub name: &'static str,
    pub about: &'static str,
    pub dialect: Dialect,
    /// For the help. If it ends in `[ARGUMENT]...`, the first operand ends the options.
    pub operands: &'static str,
    pub options: &'static [Table],
    /// Spellings, separated by spaces, of the options that are accepted and have no effect.
    pub harmless: &'static [&'static str],
    /// Those of the options that would change the result, and are not supported.
    pub refused: &'static [&'static str],
}

/// An option as it was given. Two values are joined by a space.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Given {
    pub name: &'static str,
    pub value: Text,
    dashes: &'static str,
}

impl Given {
    /// The value as text.
    pub fn text(&self) -> String {
        self.value.to_string()
    }

    /// The value, as a function reads it.
    pub fn read<T>(&self, read: impl FnOnce(&str) -> Result<T, String>) -> Result<T, Stop> {
        read(&self.text()).map_err(|why| self.wrong(&why))
    }

    /// The error for a value that cannot be used.
    pub fn wrong(&self, why: &str) -> Stop {
        Stop::Usage(format!("Invalid {}{} specification\n{why}", self.dashes, self.name))
    }
}

/// A command line that has been read.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Line {
    pub given: Vec<Given>,
    pub operands: Vec<Text>,
}

impl Line {
    /// The last option of this name.
    pub fn last(&self, name: &str) -> Option<&Given> {
        self.given.iter().rfind(|given| given.name == name)
    }

    /// Whether the option was given.
    pub fn has(&self, name: &str) -> bool {
        self.last(name).is_some()
    }

    /// The value of the last option of this name, as a function reads it.
    pub fn read<T>(
        &self,
        name: &str,
        read: impl FnOnce(&str) -> Result<T, String>,
    ) -> Result<Option<T>, Stop> {
        self.last(name).map(|given| given.read(read)).transpose()
    }

    /// The items of all lists that options of this name have, each as a function reads it.
    pub fn each<T>(&self, name: &str, read: impl Fn(&str) -> Result<T, String>) -> Result<Vec<T>, Stop> {
        let mut all = Vec::new();
        for given in self.given.iter().filter(|given| given.name == name) {
            for item in super::values::items(&given.text()) {
                all.push(read(item).map_err(|why| given.wrong(&why))?);
            }
        }
        Ok(all)
    }

    /// The same items as they are.
    pub fn words(&self, name: &str) -> Vec<String> {
        self.each(name, |word| Ok(word.into())).unwrap_or_default()
    }

    /// Adds the options whose names were not given, for options whose lists add up.
    pub fn fill_in(&mut self, mut defaults: Vec<Given>) {
        defaults.retain(|given| !self.has(given.name));
        self.put_behind(defaults);
    }

    /// Puts options before these, so that these win.
    pub fn put_behind(&mut self, earlier: Vec<Given>) {
        self.given.splice(..0, earlier);
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Effect {
    Applied,
    Ignored,
    Refused,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Known {
    spelling: &'static str,
    effect: Effect,
}

impl Known {
    fn names(self) -> impl Iterator<Item = &'static str> {
        self.spelling.trim_end_matches(['=', '?']).split('|')
    }

    fn name(self) -> &'static str {
        self.names().next().unwrap_or_default()
    }

    fn values(self) -> usize {
        self.spelling.matches('=').count()
    }

    fn takes_a_value(self) -> bool {
        self.spelling.ends_with(['=', '?'])
    }
}

impl Syntax {
    fn common(&self) -> Table {
        match self.dialect {
            Dialect::GridEngine => &[("help|-help", "Print this help")],
            _ => &[("help|usage", "Print this help"), ("version|V", "Print the version")],
        }
    }

    fn tables(&self) -> impl Iterator<Item = &'static (&'static str, &'static str)> {
        self.options.iter().copied().flatten().chain(self.common())
    }

    fn known(&self) -> impl Iterator<Item = Known> {
        let listed = |lists: &'static [&'static str], effect| {
            lists.iter().flat_map(|list| list.split(' ')).map(move |spelling| Known { spelling, effect })
        };
        let applied = self.tables().map(|(spelling, _)| Known { spelling, effect: Effect::Applied });
        applied.chain(listed(self.harmless, Effect::Ignored)).chain(listed(self.refused, Effect::Refused))
    }

    fn dashes(&self, name: &str) -> &'static str {
        if self.dialect == Dialect::GridEngine || name.len() == 1 { "-" } else { "--" }
    }

    fn named(&self, name: &[u8]) -> Option<Known> {
        self.known().find(|known| known.names().any(|own| own.as_bytes() == name))
    }

    /// A long option may be shortened as long as it fits only one.
    fn long(&self, name: &[u8]) -> Option<Known> {
        self.named(name).filter(|_| name.len() > 1).or_else(|| {
            let fits =
                |known: &Known| known.names().any(|own| own.len() > 1 && own.as_bytes().starts_with(name));
            let mut fitting = self.known().filter(fits);
            fitting.next().filter(|first| fitting.all(|other| other.name() == first.name()))
        })
    }

    /// Reads the words of a command line, or of a directive.
    pub fn read(&self, words: impl IntoIterator<Item = Text>) -> Result<Line, Stop> {
        let (mut words, mut line) = (words.into_iter(), Line::default());
        while let Some(word) = words.next() {
            let unknown = || Stop::Unknown(api::shortened(&word.to_string()));
            match &word.0[..] {
                b"--" => break,
                [b'-', name @ ..] if !name.is_empty() && self.dialect == Dialect::GridEngine => {
                    self.take(self.named(name).ok_or_else(unknown)?, None, &mut words, &mut line)?;
                }
                [b'-', b'-', rest @ ..] => {
                    let mut parts = rest.splitn(2, |byte| *byte == b'=');
                    let known = parts.next().and_then(|name| self.long(name)).ok_or_else(unknown)?;
                    self.take(known, parts.next(), &mut words, &mut line)?;
                }
                [b'-', letters @ ..] if !letters.is_empty() => {
                    for at in 0..letters.len() {
                        let known = self.named(&letters[at..=at]).ok_or_else(unknown)?;
                        let rest =
                            Some(&letters[at + 1..]).filter(|rest| known.takes_a_value() && !rest.is_empty());
                        self.take(known, rest, &mut words, &mut line)?;
                        if known.takes_a_value() {
                            break;
                        }
                    }
                }
                _ => {
                    line.operands.push(word);
                    if self.operands.ends_with("[ARGUMENT]...") {
                        break;
                    }
                }
            }
        }
        line.operands.extend(words);
        Ok(line)
    }

    fn take(
        &self,
        known: Known,
        attached: Option<&[u8]>,
        words: &mut impl Iterator<Item = Text>,
        line: &mut Line,
    ) -> Result<(), Stop> {
        let (name, dashes) = (known.name(), self.dashes(known.name()));
        let wrong = |why| Err(Stop::Usage(format!("the option {dashes}{name} {why}")));
        let values: Vec<Vec<u8>> = match attached {
            Some(value) => vec![value.into()],
            None => words.take(known.values()).map(|word| word.0).collect(),
        };
        match known.effect {
            Effect::Refused => return wrong("is not supported by this queue"),
            _ if values.len() < known.values() => return wrong("needs a value"),
            _ if attached.is_some() && !known.takes_a_value() => return wrong("takes no value"),
            Effect::Applied => line.given.push(Given { name, value: Text(values.join(&b' ')), dashes }),
            Effect::Ignored => {}
        }
        Ok(())
    }

    /// The options that the caller's variables stand for. `pairs` has `VARIABLE:option`, separated by spaces, and each variable's
    /// name begins with `prefix`.
    pub fn read_variables(&self, prefix: &str, pairs: &str) -> Result<Vec<Given>, Stop> {
        let mut line = Line::default();
        for (variable, name) in pairs.split(' ').filter_map(|pair| pair.split_once(':')) {
            let value = std::env::var_os(format!("{prefix}{variable}")).filter(|value| !value.is_empty());
            let Some(value) = value.map(Text::from) else { continue };
            let Some(known) = self.named(name.as_bytes()) else { continue };
            if known.values() > 0 || !matches!(&value.0[..], b"0" | b"no") {
                let value = (known.values() > 0).then_some(&value.0[..]);
                self.take(known, value, &mut std::iter::empty(), &mut line)?;
            }
        }
        Ok(line.given)
    }

    /// The command for clap, which writes its help and its man page.
    pub fn for_help(&self) -> clap::Command {
        let written = |known: Known| {
            let names = known.names().map(|name| format!("{}{name}", self.dashes(name)));
            let values = if known.spelling.ends_with('?') {
                "[=VALUE]".into()
            } else {
                " VALUE".repeat(known.values())
            };
            Vec::from_iter(names).join(", ") + &values
        };
        let mut text = String::from("Options:\n");
        for (spelling, help) in self.tables() {
            text += &format!("  {}\n      {help}\n", written(Known { spelling, effect: Effect::Applied }));
        }
        for (effect, heading) in
            [(Effect::Ignored, "Accepted without an effect"), (Effect::Refused, "Refused")]
        {
            let is_shadowed = |known: &Known| self.named(known.name().as_bytes()) != Some(*known);
            let chosen = self.known().filter(|known| known.effect == effect && !is_shadowed(known));
            let names =
                Vec::from_iter(chosen.map(|known| format!("{}{}", self.dashes(known.name()), known.name())));
            if !names.is_empty() {
                text += &format!("\n{heading}: {}\n", names.join(" "));
            }
        }
        clap::Command::new(self.name)
            .about(self.about)
            .override_usage(format!("{} [OPTION]... {}", self.name, self.operands))
            .disable_help_flag(true)
            .after_help(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const PROBE: Syntax = Syntax {
        name: "probe",
        about: "",
        dialect: Dialect::Slurm,
        operands: "COMMAND [ARGUMENT]...",
        options: &[&[
            ("name|J=", ""),
            ("nice?", ""),
            ("hold|H", ""),
            ("mem=", ""),
            ("mem-per-cpu=", ""),
            ("pe==", ""),
        ]],
        harmless: &["mail= verbose|v"],
        refused: &["burst="],
    };

    fn read(syntax: &Syntax, text: &str) -> String {
        match syntax.read(text.split(' ').map(Text::from)) {
            Ok(line) => {
                let given = line.given.iter().map(|given| format!("{}={}", given.name, given.value));
                Vec::from_iter(given.chain(line.operands.iter().map(Text::to_string))).join("|")
            }
            Err(stop) => stop.in_three_parts().why,
        }
    }

    #[test]
    fn options_are_read_as_getopt_does() {
        for (text, wanted) in [
            ("-vHJa --name b --na=c=d x -J", "hold=|name=a|name=b|name=c=d|x|-J"),
            ("--mem 1 --mem-p 2 --mail me --nice 5", "mem=1|mem-per-cpu=2|nice=|5"),
            ("-J -H -- -v", "name=-H|-v"),
            ("--me 1", "there is no option --me"),
            ("--burst=1", "the option --burst is not supported by this queue"),
            ("--hold=1", "the option --hold takes no value"),
            ("-J", "the option --name needs a value"),
        ] {
            assert_eq!(read(&PROBE, text), wanted);
        }
    }

    #[test]
    fn grid_engine_has_words_behind_one_dash() {
        let syntax = Syntax { dialect: Dialect::GridEngine, operands: "JOB...", ..PROBE };
        assert_eq!(read(&syntax, "-pe mpi 4 12 -hold"), "pe=mpi 4|hold=|12");
        assert_eq!(read(&syntax, "-ho"), "there is no option -ho");
    }

    proptest! {
        #![proptest_config(crate::seeded())]
        #[test]
        fn any_bytes_are_a_value(value: Vec<u8>, words in prop::collection::vec("-{0,2}[a-zJHé=]{0,5}", 0..5)) {
            let attached = vec![Text([b"--name=", &value[..]].concat())];
            for words in [attached, vec!["-J".into(), Text(value.clone())]] {
                prop_assert_eq!(&PROBE.read(words).expect("read").given[0].value.0, &value);
            }
            let _ = PROBE.read(words.into_iter().map(Text::from));
        }
    }
}
