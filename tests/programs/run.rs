//! Runs a program unmoved, and then moved at random moments. The results must have the same bytes.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

/// A program with its piece of work.
#[derive(Debug, Clone, Copy)]
pub struct Program {
    /// Name of the program, and of its test.
    pub name: &'static str,
    /// Programs and files that must be installed. `numpy` and `lua` are folders that `tests/setup` makes; they are
    /// copied into the work's folder.
    pub needs: &'static [&'static str],
    /// A script that prepares the work. It runs once in the work's folder, which holds `text` and the files beside this
    /// one.
    pub prepare: &'static str,
    /// The work. It runs in `run`, an empty folder in the work's folder.
    pub command: &'static str,
    /// A script that prints the result. It runs in the same folder, where `out` has the work's standard output.
    pub result: &'static str,
    /// Whether the program has children, which `migckpt` must be told.
    #[allow(dead_code, reason = "migrate sees for itself")]
    pub tree: bool,
    /// Refusals that are allowed: the command, and words of its refusal.
    pub refused: &'static [(&'static str, &'static str)],
}

impl Program {
    /// A program that needs nothing, has only its output as the result, and is never refused.
    pub const fn new(name: &'static str) -> Program {
        Program { name, needs: &[], prepare: ":", command: "", result: "cat out", tree: false, refused: &[] }
    }
}

/// The source files of the works.
const SOURCES: &[(&str, &str)] = &[
    ("Work.java", include_str!("works/Work.java")),
    ("counter.py", include_str!("works/counter.py")),
    ("mapped.py", include_str!("works/mapped.py")),
    ("forks.pl", include_str!("works/forks.pl")),
    ("goroutines.go", include_str!("works/goroutines.go")),
    ("jobs.py", include_str!("works/jobs.py")),
    ("matrix.py", include_str!("works/matrix.py")),
    ("postgres.sh", include_str!("works/postgres.sh")),
    ("processes.py", include_str!("works/processes.py")),
    ("redis.sh", include_str!("works/redis.sh")),
    ("threads.py", include_str!("works/threads.py")),
    ("threads.rs", include_str!("works/threads.rs")),
    ("tmux.sh", include_str!("works/tmux.sh")),
    ("web.py", include_str!("works/web.py")),
    ("work.lua", include_str!("works/work.lua")),
    ("work.pl", include_str!("works/work.pl")),
    ("work.sql", include_str!("works/work.sql")),
    ("work.tcl", include_str!("works/work.tcl")),
    ("workers.js", include_str!("works/workers.js")),
];

/// Some mebibytes of lines that are the same every time, and neither random nor constant.
fn text(lines: u32) -> String {
    let mut text = String::with_capacity(lines as usize * 40);
    let mut state = 12345u64;
    for n in 0..lines {
        state = state.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
        text.push_str(&format!("{:08x} line {n} {} word{}\n", state >> 32, state % 97, (state >> 40) % 1000));
    }
    text
}

/// A number from the environment, or the default.
fn number(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

/// Random moments, which are the same for the same seed.
pub struct Moments(u64);

impl Moments {
    /// The sequence that belongs to a seed and a name.
    pub fn new(seed: u64, name: &str) -> Moments {
        Moments(name.bytes().fold(seed ^ 0x9e3779b97f4a7c15, |hash, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x100000001b3)
        }))
    }

    /// The next number below `limit`.
    pub fn below(&mut self, limit: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e3779b97f4a7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58476d1ce4e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d049bb133111eb);
        (mixed ^ (mixed >> 31)) % limit.max(1)
    }
}

/// The result of an attempt to move a program.
pub enum Attempt {
    /// The program goes on after the move.
    Moved,
    /// The move was refused, with these words.
    Refused(String),
    /// The move was not possible for a reason that passes.
    Later(String),
}

/// The end of a script.
pub struct Ended {
    /// Whether the exit status was 0.
    pub success: bool,
    /// Standard output of the script.
    pub output: Vec<u8>,
    /// Standard error of the script, or the reports of the moves.
    pub complaints: String,
}

/// The place where works run, with the command that moves them.
pub trait Place {
    /// The command that moves the works.
    fn command(&self) -> &'static str;
    /// The work's folder, as the test sees it.
    fn folder(&self) -> &Path;
    /// The same folder, as the work sees it.
    fn folder_inside(&self) -> &Path;
    /// Runs a script to its end.
    fn script(&mut self, script: &str) -> Ended;
    /// Starts a script in the work's folder. It becomes the work, or the root of the work's tree.
    fn start(&mut self, program: &Program, script: &str);
    /// Whether the work still runs.
    fn runs(&mut self) -> bool;
    /// Tries to move the work.
    fn attempt(&mut self, moments: &mut Moments) -> Attempt;
    /// Makes all further moves stop the work first, if they do not anyway. A work can outrun a live move.
    fn stop_first(&mut self) {}
    /// Waits for the end of the work.
    fn end(&mut self) -> Ended;
}

/// The record of a program's runs.
#[derive(Debug, Default)]
struct Outcome {
    moves: u64,
    refusals: Vec<String>,
    runs: u64,
    unmoved: Duration,
    /// Reason why the last attempt failed for a while.
    waited: String,
    /// Times of the moves in this run, ms since its start.
    when: Vec<u128>,
}

/// Copies the folders that `tests/setup` has made into the work's folder. The error names what is missing.
fn provide(program: &Program, place: &mut dyn Place) -> Result<(), String> {
    let made = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("programs");
    for need in program.needs {
        if ["numpy", "lua"].contains(need) {
            if !made.join(need).join(".done").exists() {
                return Err(format!("{need} is not there; tests/setup gets it"));
            }
            let copied = Command::new("cp").arg("-r").arg(made.join(need)).arg(place.folder()).status();
            assert!(copied.is_ok_and(|status| status.success()), "{need} cannot be copied");
        } else if !place.script(&format!("command -v {need} || ls -d {need}")).success {
            return Err(format!("{need} is not installed; tests/setup installs it"));
        }
    }
    Ok(())
}

/// Runs a program unmoved, then moved, and compares the results. The error names what is missing here.
pub fn run(program: &Program, place: &mut dyn Place) -> Result<(), String> {
    // The default is short, as many other tests run too. PROGRAMS_MOVES=10 or 200 is for long runs.
    let (wanted, seed) = (number("PROGRAMS_MOVES", 2), number("PROGRAMS_SEED", 1));
    for (file, contents) in SOURCES {
        std::fs::write(place.folder().join(file), contents).expect("written");
    }
    std::fs::write(place.folder().join("text"), text(50_000)).expect("written");
    provide(program, place)?;
    let name = program.name;
    let folder = place.folder_inside().display().to_string();
    let environment = format!(
        "export PATH=\"/usr/bin:/bin:$PATH:{}\" LC_ALL=C PYTHONPATH='{folder}/numpy' GOCACHE='{folder}/cache'; cd '{folder}'",
        std::env::var("PATH").unwrap_or_default(),
    );
    let prepared = place.script(&format!("{environment} && {}", program.prepare));
    assert!(prepared.success, "{name} cannot be prepared: {}", prepared.complaints);
    let work = format!("{environment}/run && exec >out 2>errors </dev/null && {}", program.command);
    std::fs::write(place.folder().join("work.sh"), work).expect("written");

    let mut outcome = Outcome::default();
    let unmoved = Instant::now();
    fresh(place);
    let ended = place.script(&format!("sh '{folder}/work.sh'"));
    outcome.unmoved = unmoved.elapsed();
    let result = format!("{environment}/run && {}", program.result);
    let expected = result_of(program, place, ended, &result, "unmoved");
    let mut moments = Moments::new(seed, name);
    let started = Instant::now();
    // A program that ended before it was moved often enough runs again, within a limit. The limit is higher if it was
    // not moved at all: on a quick machine, a work may end before the command that moves it has begun.
    let most = if program.refused.is_empty() { 20 } else { 6 };
    while outcome.moves < wanted
        && (outcome.runs < (2 + wanted / 2).min(wanted - 1) || outcome.moves == 0 && outcome.runs < most)
    {
        fresh(place);
        place.start(program, &format!("sh '{folder}/work.sh'"));
        let moves = wanted - outcome.moves;
        let ended = one_run(place, moves, &mut moments, &mut outcome);
        outcome.runs += 1;
        let when = format!("moved {} times at {:?} ms (seed {seed})", outcome.when.len(), outcome.when);
        let got = result_of(program, place, ended, &result, &when);
        if got != expected {
            let differs = got.iter().zip(&expected).take_while(|(a, b)| a == b).count();
            let from = differs.saturating_sub(200);
            let part = |text: &[u8]| {
                String::from_utf8_lossy(&text[from..text.len().min(differs + 300)]).into_owned()
            };
            panic!(
                "{name} has another result, {when}; from byte {differs} on.\n--- unmoved:\n{}\n--- moved:\n{}",
                part(&expected),
                part(&got)
            );
        }
        outcome.when.clear();
        if outcome.moves == 0 && !outcome.refusals.is_empty() {
            break;
        }
        if outcome.moves == 0 && outcome.runs == 2 {
            place.stop_first();
        }
    }
    outcome.report(program, started.elapsed(), seed);
    for why in &outcome.refusals {
        let known = |(command, words): &(&str, &str)| *command == place.command() && why.contains(words);
        assert!(program.refused.iter().any(known), "{name} is refused: {why}");
    }
    // A program that waits for a feature may have ended each time before it was refused.
    assert!(outcome.moves > 0 || !program.refused.is_empty(), "{name} was never moved: {}", outcome.waited);
    Ok(())
}

/// Makes an empty folder for the work.
fn fresh(place: &mut dyn Place) {
    let run = place.folder().join("run");
    if run.exists() {
        std::fs::remove_dir_all(&run).expect("removed");
    }
    std::fs::create_dir(&run).expect("made");
    std::fs::set_permissions(&run, std::fs::Permissions::from_mode(0o777)).expect("for everybody");
}

/// The result of the work, which must have succeeded.
fn result_of(program: &Program, place: &mut dyn Place, ended: Ended, result: &str, when: &str) -> Vec<u8> {
    let got = if ended.success { place.script(result) } else { ended };
    if got.success {
        return got.output;
    }
    let file = |name: &str| {
        let bytes = std::fs::read(place.folder().join("run").join(name)).unwrap_or_default();
        String::from_utf8_lossy(&bytes[bytes.len().saturating_sub(600)..]).into_owned()
    };
    panic!(
        "{} has failed, {when}: {}\n--- its output ends with:\n{}\n--- it complains:\n{}",
        program.name,
        got.complaints,
        file("out"),
        file("errors")
    )
}

/// Runs the work once, and moves it at random moments.
fn one_run(place: &mut dyn Place, moves: u64, moments: &mut Moments, outcome: &mut Outcome) -> Ended {
    let (started, mut moved) = (Instant::now(), 0);
    // The moves are spread over the work, most of which is done between them.
    let pause = (outcome.unmoved / (moves as u32 + 2)).min(Duration::from_secs(2));
    // The unmoved run may have been the slowest, as it met cold caches. Each run without a move brings the next earlier.
    let pause = if outcome.moves == 0 { pause / (1 + outcome.runs as u32) } else { pause };
    while place.runs() && moved < moves {
        std::thread::sleep(
            pause.mul_f64(0.2 + moments.below(1000) as f64 / 800.0).max(Duration::from_millis(5)),
        );
        let at = started.elapsed().as_millis();
        match place.attempt(moments) {
            Attempt::Moved => {
                moved += 1;
                outcome.when.push(at);
            }
            Attempt::Refused(why) => {
                outcome.refusals.push(why);
                // The work may be refused for a while only, so it is tried again at some other moments.
                if outcome.refusals.len() as u64 > 3 * (outcome.moves + moved + 2) {
                    break;
                }
            }
            Attempt::Later(why) => outcome.waited = why,
        }
    }
    outcome.moves += moved;
    place.end()
}

impl Outcome {
    /// Prints a line for the reader of the test's output.
    fn report(&self, program: &Program, took: Duration, seed: u64) {
        let Outcome { moves, refusals, runs, unmoved, .. } = self;
        let reason = |text: &String| {
            text.lines().find(|line| line.contains("why:")).unwrap_or(text).trim().to_string()
        };
        let why = refusals.first().map(reason).unwrap_or_default();
        eprintln!(
            "{:18} {moves:3} moves in {runs} runs of {:.1} s (unmoved {:.1} s; seed {seed}), {} refused {why}",
            program.name,
            took.as_secs_f64() / (*runs).max(1) as f64,
            unmoved.as_secs_f64(),
            refusals.len(),
        );
    }
}
