//! Images of a kernel with another vDSO.

use crate::common::wait::{comes_true, exists};
use crate::harness::Case;
use checkpoint::image::{Backing, ProcessImage};
use checkpoint::restore::HomeVdso;
use linux::proc::elf::functions;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;

/// Changes the symbols of getcpu, which the program does not use, so that they lead elsewhere.
fn move_getcpu(image: &mut ProcessImage, to: impl Fn(&BTreeMap<Vec<u8>, u64>) -> u64) {
    let old = functions(&image.mm.vdso);
    let (at, moved) = (old[b"getcpu".as_slice()].to_le_bytes(), to(&old).to_le_bytes());
    let mut place = 0;
    while let Some(found) = image.mm.vdso[place..].windows(8).position(|eight| eight == at) {
        place += found;
        image.mm.vdso[place..place + 8].copy_from_slice(&moved);
    }
    assert_ne!(functions(&image.mm.vdso), old);
}

/// Makes the vDSO look like that of another kernel build.
fn make_another(image: &mut ProcessImage) {
    move_getcpu(image, |old| old[b"getcpu".as_slice()] + 16);
}

/// Address of the image's vDSO.
fn vdso_of(image: &ProcessImage) -> u64 {
    let code = image.mm.vmas.iter().find(|vma| vma.backing == Backing::Vdso);
    code.expect("a vDSO").start
}

/// Whether a process has a jump at the beginning of a function of its former vDSO.
fn has_jump(pid: i32, at: u64) -> bool {
    let mut code = [0; 6];
    let memory = File::open(format!("/proc/{pid}/mem")).expect("its memory");
    memory.read_exact_at(&mut code, at).expect("there is code");
    code == [0xff, 0x25, 0, 0, 0, 0]
}

fn maps(pid: i32) -> String {
    fs::read_to_string(format!("/proc/{pid}/maps")).expect("maps")
}

fn lines(case: &Case) -> usize {
    fs::read_to_string(case.path("times")).unwrap_or_default().lines().count()
}

fn await_lines(case: &Case, known: usize) {
    assert!(comes_true(|| lines(case) >= known + 3), "it does not go on: {}", case.output());
}

/// An image that is restored twice as if on another kernel each time, and once on the same kernel.
#[test]
fn an_image_of_another_kernel() {
    let Some(case) = Case::begin() else { return };
    let pid = case.saved_victim("clocks");
    let mut running = None;
    for round in 0..3 {
        let place = std::cell::Cell::new((0, 0));
        case.change(|image| {
            let own = functions(&image.mm.vdso);
            // clock_gettime does not serve here: its beginning leads to the clocks of CPU time.
            place.set((vdso_of(image), own[b"gettimeofday".as_slice()]));
            if round < 2 {
                make_another(image);
            }
        });
        let known = lines(&case);
        let mut restored = case.restore();
        case.await_restored(pid);
        await_lines(&case, known);
        let (start, function) = place.get();
        let same_place = maps(pid)
            .lines()
            .any(|line| line.starts_with(&format!("{start:x}-")) && line.ends_with("[vdso]"));
        assert_eq!(same_place, round == 2, "round {round}: {}", maps(pid));
        assert_eq!(has_jump(pid, start + function), round < 2, "round {round}");
        assert_eq!(maps(pid).lines().filter(|line| line.ends_with("[vdso]")).count(), 1);
        if round < 2 {
            case.save(pid, &[]);
            restored.end();
        }
        running = Some(restored);
    }
    case.passes(running.expect("restored"), "clocks");
}

/// A guest that has a copy of its vDSO while it is on another kernel, and gets its own vDSO back at home.
#[test]
fn a_guest_of_another_kernel_goes_home() {
    let Some(case) = Case::begin() else { return };
    let pid = case.saved_victim("clocks");
    let home = std::cell::RefCell::new(None);
    case.change(|image| {
        let function = functions(&image.mm.vdso)[b"gettimeofday".as_slice()];
        home.replace(Some((HomeVdso::of(image), vdso_of(image), function)));
        make_another(image);
    });
    let home = home.into_inner().expect("an image");
    let (native, start, function) = &home;
    let known = lines(&case);
    let mut away = case.restore();
    case.await_restored(pid);
    await_lines(&case, known);
    assert!(has_jump(pid, start + function));
    case.save(pid, &[]);
    away.end();
    case.change(|image| {
        assert_ne!(vdso_of(image), *start);
        native.tell(image);
        assert_eq!(
            (vdso_of(image), functions(&image.mm.vdso)[b"gettimeofday".as_slice()]),
            (*start, *function)
        );
        assert_eq!(image.mm.vmas.iter().filter(|vma| vma.backing == Backing::Vdso).count(), 1);
        // Neither the copy is left, nor the mapping that had kept the place of the vDSO's data.
        assert!(image.mm.vmas.array_windows().all(|[one, next]| one.end <= next.start));
    });
}

#[test]
fn a_tree_of_another_kernel() {
    let Some(case) = Case::begin() else { return };
    let code = "import os, time\n\
        child = os.fork()\n\
        open('ready', 'w').close()\n\
        last = time.monotonic()\n\
        while not os.path.exists('go'):\n    \
            now = time.monotonic()\n    \
            assert now >= last and time.time() > 1e9\n    \
            last = now\n    \
            time.sleep(0.005)\n\
        if child == 0: os._exit(7)\n\
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7\n\
        print('PASS tree')\n";
    let mut running = case.start_ready("python3", &["-c", code]);
    let pid = running.pid();
    case.save(pid, &["--tree"]);
    running.end();
    let all_have_one = std::cell::Cell::new(0);
    case.change(|image| {
        all_have_one.set(all_have_one.get() + i32::from(!image.mm.vdso.is_empty()));
        make_another(image);
    });
    assert_eq!(all_have_one.get(), 2);
    let restored = case.restore();
    case.await_restored(pid);
    case.passes(restored, "tree");
}

#[test]
fn what_cannot_be_led_to_this_kernels() {
    let Some(case) = Case::begin() else { return };
    let pid = case.saved_victim("clocks");
    let whole = fs::read(case.path("img/process.img")).expect("an image");
    let refused = |change: fn(&mut ProcessImage), wanted: &str| {
        fs::write(case.path("img/process.img"), &whole).expect("written");
        case.change(change);
        let said = case.restore_ends_with(4, &["--dry-run"]);
        assert!(said.contains(wanted) && !exists(pid), "{said}");
    };
    let stands_in_it = |image: &mut ProcessImage| {
        make_another(image);
        image.threads[0].regs[16] = vdso_of(image) + 0xb00;
    };
    refused(stands_in_it, "stands in it: save it once more");
    refused(|image| image.mm.vdso.truncate(4096), "has not the size of its mapping");
    refused(|image| image.mm.vdso.fill(0), "cannot be led to this kernel's");
    // There is no room for a jump between two of the functions.
    let crowded = |image: &mut ProcessImage| move_getcpu(image, |old| old[b"time".as_slice()] + 4);
    refused(crowded, "cannot be led to this kernel's");
    fs::write(case.path("img/process.img"), &whole).expect("written");
    case.go();
    case.restore_ends_with(0, &[]);
}

/// A program that unmaps its vDSO. It reads no clock from then on, since that would be a call of a function that is
/// gone.
const WITHOUT: &str = r#"
open(my $maps, "<", "/proc/self/maps"); my @lines = <$maps>;
for (@lines) { syscall(11, hex $1, hex($2) - hex $1) if /^(\w+)-(\w+) .*\[(vdso|vvar\w*)\]$/ }
open(my $ready, ">", "ready"); close $ready;
select(undef, undef, undef, 0.01) until -e "go";
print "it goes on\n";
"#;

#[test]
fn a_process_without_one() {
    let Some(case) = Case::needing("perl") else { return };
    let mut running = case.start_ready("perl", &["-e", WITHOUT]);
    let pid = running.pid();
    case.dump(&mut running);
    let restored = case.restore();
    case.await_restored(pid);
    assert_eq!(case.finish(restored), "it goes on\n");
}

#[test]
fn a_handler_that_waits_above_the_vdso_is_refused_by_another_kernel() {
    let Some(case) = Case::needing("cc") else { return };
    let (source, program) =
        (concat!(env!("CARGO_MANIFEST_DIR"), "/tests/programs/above_vdso.c"), case.path("above"));
    assert!(
        std::process::Command::new("cc").args([source, "-o"]).arg(&program).status().expect("cc").success()
    );
    let mut running = case.start_ready(program.to_str().expect("UTF-8"), &[]);
    case.dump(&mut running);
    case.change(make_another);
    let (_, said) = case.try_restore(&["--dry-run"]);
    assert!(said.contains("stands in it"), "{said}");
}
