//! The program that a process runs, and what earlier runs of it have shown.

use loadsched::Habits;

#[derive(Debug, Clone, Default)]
pub struct Program {
    command: String,
    /// The last look has found no command line, as in the middle of an exec, or while a deputy gets its guest's.
    lacks_command: bool,
    name: String,
    is_fed: bool,
    was_parent: bool,
    expected_cpu_ms: Option<u64>,
    away_rate: Option<f64>,
}

impl Program {
    pub(super) fn new(command: String, name: String) -> Program {
        Program { command, name, ..Program::default() }
    }

    /// The command line.
    pub fn command(&self) -> &str {
        &self.command
    }

    /// The name in `/proc/PID/comm`.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Whether the program has read much from a pipe ([`machine::process::is_fed`]).
    pub fn is_fed(&self) -> bool {
        self.is_fed
    }

    /// Whether the program was ever seen with a child. A look may well find a script between two of its programs.
    pub fn was_parent(&self) -> bool {
        self.was_parent
    }

    /// CPU time that it needs in all, if earlier runs of its command agree, ms of a standard CPU.
    pub fn expected_cpu_ms(&self) -> Option<u64> {
        self.expected_cpu_ms
    }

    /// The share of a standard CPU that similar programs got away from home, if they had more at home.
    pub fn away_rate(&self) -> Option<f64> {
        self.away_rate
    }

    /// Takes in the name at a look at `/proc`. Another one shows an exec. Returns whether the command line is to be read.
    pub fn seen_as(&mut self, name: &str) -> bool {
        let is_other = self.rename(name);
        if is_other {
            (self.was_parent, self.is_fed) = (false, false);
        }
        is_other || self.lacks_command
    }

    /// Returns whether the name is new.
    pub fn rename(&mut self, name: &str) -> bool {
        let is_other = self.name != name;
        name.clone_into(&mut self.name);
        is_other
    }

    /// Takes in the command line. An empty one is to be read again.
    pub fn read_command(&mut self, command: String) {
        self.lacks_command = command.is_empty();
        if !self.lacks_command {
            self.command = command;
        }
    }

    pub fn note_fed(&mut self, is_fed: bool) {
        self.is_fed |= is_fed;
    }

    pub fn note_child(&mut self) {
        self.was_parent = true;
    }

    /// Looks up what earlier runs of the command have needed, and how similar programs have fared away from home.
    pub fn expect(&mut self, uid: u32, habits: &Habits) {
        self.expected_cpu_ms = habits.expect(&self.work(uid));
        self.away_rate = habits.away_rate(&self.like(uid));
    }

    /// The key by which another run of the same command is recognized: the owner's id and the whole command line.
    pub fn work(&self, uid: u32) -> String {
        format!("{uid} {}", self.command)
    }

    /// The key of all processes like this one: the same program of the same user, and the same script if it runs one.
    pub fn like(&self, uid: u32) -> String {
        let mut words = self.command.split(' ');
        let program = words.next().and_then(|path| path.rsplit('/').next()).unwrap_or_default();
        let mut like = format!("{uid} {program}");
        for word in words {
            like.push(' ');
            like.push_str(word);
            if !word.starts_with('-') {
                break;
            }
        }
        like
    }
}
