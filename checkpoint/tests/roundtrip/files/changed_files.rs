//! Files that somebody has changed between dump and restore: a change that would make the program wrong is refused by
//! name, and a harmless one is not.

use super::open_files::{prepared, survives};
use crate::harness::{Case, Running, can_run, installed, own_terminals, run};
use nix::mount::{MsFlags, mount, umount};
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::MetadataExt;

/// Starts a program, and saves it when it has read a part of its input. The dump ends the program unless `more` says
/// otherwise.
fn saved(case: &Case, program: &str, more: &[&str]) -> Running {
    let mut running = prepared(case, program);
    case.save(running.pid(), more);
    if more.is_empty() {
        running.end();
    }
    running
}

fn restore(case: &Case, more: &[&str]) -> (Option<i32>, String) {
    case.go();
    // The warning about an image that was restored before belongs to another test.
    let _ = fs::remove_file(case.path("img/restored"));
    // Earlier output of the program is removed too.
    File::create(case.path("out")).expect("the output's file");
    case.try_restore(more)
}

const READER: &str =
    "f = open('input'); first = f.readline()\npause()\ncheck('read', len(f.readlines()) > 0, True)";

#[test]
fn an_input() {
    let Some(case) = Case::needing("python3") else { return };
    let lines = |count: usize| (0..count).map(|n| format!("{n}\n")).collect::<String>();
    let input = case.path("input");
    fs::write(&input, lines(200_000)).expect("an input");
    drop(saved(&case, READER, &[]));
    // The input is replaced by a shorter one, or by one of the same length with another number.
    let other = lines(200_000).replacen("7\n", "8\n", 1);
    for (contents, words) in [(lines(100), "has become shorter"), (other, "has other contents")] {
        fs::write(case.path("new"), contents).expect("another input");
        fs::rename(case.path("new"), &input).expect("replaces it");
        let (code, text) = restore(&case, &[]);
        assert!(code == Some(4) && text.contains("/input, which it reads") && text.contains(words), "{text}");
        assert!(text.contains("--changed-files"), "{text}");
    }
    assert_eq!(restore(&case, &["--changed-files"]).0, Some(0));
    // The input was put back from a backup, and others have appended to it: this is harmless.
    fs::write(&input, lines(200_001)).expect("the input");
    let (code, text) = restore(&case, &[]);
    assert_eq!((code, text.as_str()), (Some(0), ""));
    // The contents of a small file are compared as a whole.
    fs::write(&input, lines(100)).expect("an input");
    for name in ["go", "ready"] {
        fs::remove_file(case.path(name)).expect("removes");
    }
    fs::remove_dir_all(case.path("img")).expect("removes");
    drop(saved(&case, READER, &[]));
    fs::write(&input, lines(100)).expect("the same again");
    assert_eq!(restore(&case, &[]), (Some(0), String::new()));
}

#[test]
fn a_library_overwritten_in_place() {
    let Some(case) = Case::needing("python3") else { return };
    let program = case.path("program");
    let mut running = case.start_until_go(&program);
    case.dump(&mut running);
    case.go();
    let whole = fs::read(&program).expect("reads");
    let mut other = whole.clone();
    other[200..400].fill(0x90);
    fs::write(&program, other).expect("overwrites");
    let (code, text) = restore(&case, &[]);
    assert!(code == Some(4) && text.contains("program has other contents"), "{text}");
    fs::write(&program, whole).expect("overwrites");
    assert_eq!(restore(&case, &[]), (Some(0), String::new()));
}

/// A process was left running by the dump, and has written more since.
#[test]
fn a_log_that_went_on() {
    if !can_run() || !installed("python3") {
        return;
    }
    let writer = |mode: &str| {
        format!(
            "f = open('log', '{mode}')\nprint('one', file=f, flush=True)\npause()\nprint('two', file=f, flush=True)"
        )
    };
    for (mode, twice) in [("a", "one\ntwo\ntwo\n"), ("w", "one\ntwo\n")] {
        let case = Case::new();
        let mut running = saved(&case, &writer(mode), &["--leave-running"]);
        case.go();
        assert!(running.end().success());
        let log = || fs::read_to_string(case.path("log")).expect("a log");
        assert_eq!(log(), "one\ntwo\n");
        let (code, text) = restore(&case, &["--truncate-outputs"]);
        assert!(
            code == Some(0) && text.contains("/log has grown by 4 bytes") && text.contains("set back"),
            "{text}"
        );
        assert_eq!(log(), "one\ntwo\n");
        let (code, text) = restore(&case, &[]);
        assert!(code == Some(0) && text.contains("/log has grown by 4 bytes"), "{text}");
        assert_eq!(log(), twice);
        // A dry run changes nothing.
        assert_eq!(restore(&case, &["--truncate-outputs", "--dry-run"]).0, Some(0));
        assert_eq!(log(), twice);
    }
    // Lines that others append stay.
    let case = Case::new();
    drop(saved(&case, &writer("a"), &[]));
    File::options()
        .append(true)
        .open(case.path("log"))
        .expect("opens")
        .write_all(b"other\n")
        .expect("writes");
    assert_eq!(restore(&case, &[]), (Some(0), String::new()));
    assert_eq!(fs::read_to_string(case.path("log")).expect("a log"), "one\nother\ntwo\n");
}

/// A restored process has written to its log, is lost, and is restored again: it writes the same lines.
#[test]
fn a_log_of_an_image_that_is_restored_again() {
    let Some(case) = Case::needing("python3") else { return };
    drop(saved(&case, "f = open('log', 'a', buffering=1)\npause()\nf.write('two\\n')", &[]));
    case.go();
    let restore = |more: &[&str]| {
        (case.restore_ends_with(0, more), fs::read_to_string(case.path("log")).expect("a log"))
    };
    assert_eq!(restore(&[]), (String::new(), "two\n".into()));
    let (text, log) = restore(&["--truncate-outputs"]);
    assert!(text.contains("/log has grown by 4 bytes") && log == "two\n", "{text}{log}");
    let (text, log) = restore(&[]);
    assert!(text.contains("comes twice") && log == "two\ntwo\n", "{text}{log}");
}

/// A process that is saved alone shares its output with the script that has started it, and the script goes on.
#[test]
fn an_output_that_others_write_too() {
    let Some(case) = Case::needing("python3") else { return };
    let program = "f = open('log', 'w', buffering=1)\nf.write('one\\n')\npause()\nf.write('two\\n')";
    drop(saved(&case, program, &[]));
    let log = case.path("log");
    let read = || fs::read_to_string(&log).expect("a log");
    File::options().append(true).open(&log).and_then(|mut log| log.write_all(b"script\n")).expect("writes");
    let (code, text) = restore(&case, &[]);
    assert!(code == Some(0) && text.contains("/log has grown by 7 bytes"), "{text}");
    assert_eq!(read(), "one\nscript\ntwo\n");
    // The output was emptied or replaced. The process makes no hole in it, and nothing of the other file is lost.
    for (contents, wanted) in [("", "two\n"), ("another", "anothertwo\n")] {
        fs::write(case.path("new"), contents)
            .and_then(|()| fs::rename(case.path("new"), &log))
            .expect("replaces it");
        let (code, text) = restore(&case, &[]);
        assert!(code == Some(0) && text.contains("writes on at its end"), "{text}");
        assert_eq!(read(), wanted);
    }
}

/// Logs that are moved away without anything in their place (logrotate(8), nocreate).
#[test]
fn outputs_that_are_gone() {
    let Some(case) = Case::needing("python3") else { return };
    let program = "a, b = open('a', 'a', buffering=1), open('b', 'w', buffering=1); os.chmod('a', 0o640)
a.write('one\\n'); b.write('one\\n')
pause()
a.write('two\\n'); b.write('two\\n')";
    drop(saved(&case, program, &[]));
    ["a", "b"].into_iter().for_each(|name| fs::remove_file(case.path(name)).expect("removes"));
    case.restore_ends_with(0, &["--dry-run"]);
    assert!(!case.path("a").exists());
    let (code, text) = restore(&case, &[]);
    assert!(code == Some(0) && text.contains("/a, which it writes, was gone, and begins anew"), "{text}");
    for name in ["a", "b"] {
        assert_eq!(fs::read_to_string(case.path(name)).expect("reads"), "two\n");
    }
    assert_eq!(fs::metadata(case.path("a")).expect("is there").mode() & 0o777, 0o640);
}

/// A process that writes in the middle of a file cannot go on in another file.
#[test]
fn an_output_that_was_replaced() {
    let Some(case) = Case::needing("python3") else { return };
    let program =
        "f = os.open('table', os.O_WRONLY | os.O_CREAT); os.write(f, b'0123456789'); os.lseek(f, 5, 0)
pause()
os.write(f, b'five')";
    drop(saved(&case, program, &[]));
    fs::write(case.path("table"), "abc").expect("writes");
    let (code, text) = restore(&case, &[]);
    assert!(code == Some(4) && text.contains("/table, which it writes, has become shorter"), "{text}");
    assert_eq!(fs::read_to_string(case.path("table")).expect("reads"), "abc");
    assert_eq!(restore(&case, &["--changed-files"]).0, Some(0));
}

/// A directory is known by its name, and the name can lead to another directory.
#[test]
fn a_directory_in_the_place_of_another() {
    if !can_run() || !installed("python3") {
        return;
    }
    // This gives the thread mounts of its own.
    own_terminals();
    let program = "os.mkdir('work'); os.chdir('work'); open('../ready', 'w').close(); wait_for('../go')";
    let case = Case::new();
    let mut running = prepared(&case, program);
    let work = case.path("work");
    let none = None::<&str>;
    mount(Some("tmpfs"), &work, Some("tmpfs"), MsFlags::empty(), none).expect("mounts");
    case.refuses(running.pid(), &[], "/work does not lead");
    umount(&work).expect("unmounts");
    case.dump(&mut running);
    fs::rename(&work, case.path("old")).and_then(|()| fs::create_dir(&work)).expect("another directory");
    let (code, text) = restore(&case, &[]);
    assert!(code == Some(0) && text.contains("/work is another one"), "{text}");
}

/// A small file that is written through memory alone, as a Java program's `/tmp/hsperfdata_USER/PID`.
#[test]
fn a_mapped_file_that_was_tidied_away() {
    let Some(case) = Case::needing("python3") else { return };
    let program = r#"
import mmap
os.mkdir("data"); fd = os.open("data/counters", os.O_RDWR | os.O_CREAT, 0o640); os.ftruncate(fd, 8192)
libc.mmap.restype = ctypes.c_void_p
at = libc.mmap(None, ctypes.c_size_t(8192), 3, 1, fd, ctypes.c_long(0)); os.close(fd)
ctypes.memmove(at, b"counted", 7)
pause()
check("what it has written", ctypes.string_at(at, 7), b"counted")
ctypes.memmove(at, b"C", 1)
check("in the file", open("data/counters", "rb").read(7), b"Counted")
check("its mode", oct(os.stat("data/counters").st_mode), "0o100640")
"#;
    drop(saved(&case, program, &[]));
    fs::remove_dir_all(case.path("data")).expect("removes");
    let (code, text) = restore(&case, &[]);
    assert!(code == Some(0) && text.contains("data/counters was gone, and is there again"), "{text}");
    assert_eq!(case.output(), "as it was\n");
}

/// Memory that no copy of a process may have (MADV_WIPEONFORK), since an image can be restored twice.
#[test]
fn what_random_numbers_come_from() {
    survives(
        r#"
import mmap
kept = mmap.mmap(-1, 8192, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS); kept[:4] = b"kept"
state = mmap.mmap(-1, 8192, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
state.madvise(18) # MADV_WIPEONFORK
state[4096:4100] = b"seed"
pause()
check("a generator's state", state[4096:4100], bytes(4))
check("what is beside it", kept[:4], b"kept")
"#,
    );
}

/// A private mapping of shared memory, with copies of some pages and the shared memory behind the others.
#[test]
fn a_private_view_of_shared_memory() {
    survives(
        r#"
import mmap
shared = mmap.mmap(-1, 3 * 4096)
shared[:6] = b"common"; shared[4096:4102] = b"second"
at = ctypes.addressof(ctypes.c_char.from_buffer(shared))
fd = os.open(f"/proc/self/map_files/{at:x}-{at + 3 * 4096:x}", os.O_RDWR)
private = mmap.mmap(fd, 3 * 4096, flags=mmap.MAP_PRIVATE); os.close(fd)
private[:3] = b"own"
pause()
check("its own page", (private[:6], shared[:6]), (b"ownmon", b"common"))
shared[4096:4097] = b"S"
check("a page behind it", private[4096:4102], b"Second")
private[4096:4097] = b"x"
check("written", shared[4096:4102], b"Second")
"#,
    );
}

/// An image is restored twice: generators of random numbers in its memory cannot know that there are two of them.
#[test]
fn an_image_restored_again() {
    let Some(case) = Case::begin() else { return };
    let mut running = case.start_until_go(&case.path("program"));
    case.dump(&mut running);
    case.go();
    assert_eq!(case.try_restore(&[]).1, "");
    assert!(case.try_restore(&[]).1.contains("this image has been restored before"));
}

#[test]
fn the_image_of_another_process() {
    let Some(case) = Case::begin() else { return };
    let (first, second) = (case.start("sleep", &["60"]), case.start("sleep", &["60"]));
    let image = case.path("img");
    let dump = |running: &Running, more: &[&str]| {
        case.try_save(running.pid(), &[&["--leave-running"], more].concat())
    };
    assert_eq!(dump(&first, &[]).0, Some(0));
    assert_eq!(dump(&first, &[]).0, Some(0));
    let kept = |running: &Running| image.join(format!("process-{}.img", running.pid()));
    let (code, text) = dump(&second, &[]);
    let wanted = format!("the image of process {}", first.pid());
    assert!(code == Some(0) && text.contains(&wanted), "{text}");
    let shown = run(&["inspect", kept(&first).to_str().expect("UTF-8")]);
    assert!(String::from_utf8_lossy(&shown.stdout).contains(&first.pid().to_string()), "{shown:?}");
    assert_eq!(dump(&first, &["--replace"]).0, Some(0));
    assert!(!kept(&second).exists(), "it was to be replaced");
}
