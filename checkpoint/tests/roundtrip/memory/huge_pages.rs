//! Explicit huge pages (hugetlb). The pages are counted: a hole takes none, processes that shared pages get no second
//! copy, and a failure gives all pages back.

use crate::harness::{Case, can_run, descendants};
use crate::huge_pool::Pool;
use crate::victims::survives_saved;
use checkpoint::image::objects::{ObjectImage, ObjectKind};
use checkpoint::image::{Backing, ProcessImage, Vma, VmaFlags};
use checkpoint::inspect::{Rules, inspect};
use std::fs;

const KILOBYTES: u64 = 2048;

/// Saves and restores a victim with a pool of `pages` pages, all of which must come back.
fn survives_with(kilobytes: u64, pages: u64, name: &str, times: usize, arguments: &[&str]) {
    if can_run()
        && let Some(pool) = Pool::reserve(kilobytes, pages)
    {
        survives_saved(name, times, arguments);
        pool.await_free(pages);
    }
}

#[test]
fn huge_pages() {
    survives_with(KILOBYTES, 17, "huge-pages", 3, &[]);
}

#[test]
fn huge_pages_of_a_family() {
    // With one more copied page, there would not be enough.
    survives_with(KILOBYTES, 15, "huge-family", 3, &["--tree"]);
}

#[test]
fn huge_pages_of_a_gibibyte() {
    survives_with(1 << 20, 1, "huge-gigabyte", 2, &[]);
}

#[test]
fn too_few_huge_pages() {
    if !can_run() {
        return;
    }
    let Some(pool) = Pool::reserve(KILOBYTES, 17) else { return };
    let case = Case::new();
    let pid = case.saved_victim("huge-pages");
    pool.await_free(17);
    // The pages run out before anything is made, where an object is filled, and where it is mapped.
    for free in [0, 9, 15, 16] {
        pool.set_free(free);
        let said = case.rejects("img", pid, &format!("with {free}"));
        assert!(said.contains("huge pages of 2 MiB") && said.contains("vm.nr_hugepages"), "{free}: {said}");
        pool.await_free(free);
    }
    pool.set_free(17);
    case.passes(case.restore(), "huge-pages");
    // Pages without a reservation are missed only when they are filled.
    let case = Case::new();
    let pid = case.saved_victim("huge-unreserved");
    pool.set_free(2);
    let said = case.rejects("img", pid, "unreserved");
    assert!(said.contains("more huge pages of 2 MiB than it gets"), "{said}");
    pool.await_free(2);
    pool.set_free(3);
    case.passes(case.restore(), "huge-unreserved");
    pool.await_free(3);
}

/// A dump takes none of the free pages: neither for a hole, nor for pages that parents and children share.
#[test]
fn a_dump_makes_no_huge_pages() {
    if !can_run() {
        return;
    }
    for (name, pages) in [("huge-pages", 17), ("huge-family", 15)] {
        let Some(pool) = Pool::reserve(KILOBYTES, pages + 4) else { return };
        let case = Case::new();
        let running = case.start_victim(name);
        let free = pool.free();
        case.save(running.pid(), &["--leave-running", "--tree"]);
        assert_eq!(pool.free(), free, "{name}");
        case.passes(running, name);
        pool.await_free(pages + 4);
    }
}

/// Huge pages are named as blockers of a move to another node, and of a dump without the processes that share them.
#[test]
fn huge_pages_that_cannot_be_carried() {
    if !can_run() {
        return;
    }
    let Some(pool) = Pool::reserve(KILOBYTES, 15) else { return };
    let case = Case::new();
    let running = case.start_victim("huge-family");
    let named = |pid: i32, rules: Rules, what: &str| {
        let found = inspect(pid, rules).expect("looks").blockers;
        assert!(found.iter().any(|blocker| blocker.what.contains(what)), "{found:?} do not tell {what}");
    };
    named(running.pid(), Rules::Homed, ": explicit huge pages (hugetlb)");
    named(running.pid(), Rules::Homed, "a memfd of huge pages (MFD_HUGETLB)");
    let last = *descendants(running.pid()).last().expect("its grandchild");
    named(last, Rules::Standalone, "it shares anonymous memory with process");
    named(last, Rules::Standalone, "it shares a mapped file without a name with process");
    drop(running);
    pool.await_free(15);
}

type Lie = fn(&mut Vma);
type LieOfObject = fn(&mut ObjectImage);

fn first(images: &mut [ProcessImage], is_one: impl Fn(&Vma) -> bool) -> &mut Vma {
    images[0].mm.vmas.iter_mut().find(|vma| is_one(vma)).expect("the image has one")
}

const LIES: [(&str, Lie); 12] = [
    ("a gibibyte", |vma| vma.page_shift = 30),
    ("ordinary pages", |vma| vma.page_shift = 12),
    ("no pages", |vma| vma.page_shift = 0),
    ("more than an address has", |vma| vma.page_shift = 64),
    ("the largest number", |vma| vma.page_shift = u8::MAX),
    ("a size without huge pages", |vma| vma.flags.remove(VmaFlags::HUGETLB)),
    ("half a page", |vma| vma.end -= 4096),
    ("a page's second half", |vma| vma.start += 4096),
    ("shared by nobody", |vma| vma.shared = true),
    ("memory that is in no object", |vma| vma.backing = Backing::SharedAnon { id: 1, offset: 0 }),
    ("an object that is not there", |vma| {
        vma.backing = Backing::Object { key: (1, 1), offset: 0, may_write: true }
    }),
    ("the vDSO", |vma| vma.backing = Backing::Vdso),
];

const LIES_OF_OBJECTS: [(&str, LieOfObject); 7] = [
    ("ordinary pages", |object| object.page_shift = 12),
    ("a gibibyte", |object| object.page_shift = 30),
    ("no pages", |object| object.page_shift = 0),
    ("the largest number", |object| object.page_shift = u8::MAX),
    ("no length", |object| object.size = 0),
    ("more than there is", |object| object.size = i64::MAX as u64),
    ("a deleted file", |object| {
        object.kind = ObjectKind::Deleted { path: b"/tmp/x".to_vec(), temporary: None }
    }),
];

#[test]
fn huge_pages_that_lie() {
    if !can_run() {
        return;
    }
    let Some(pool) = Pool::reserve(KILOBYTES, 17) else { return };
    let case = Case::new();
    let pid = case.saved_victim("huge-pages");
    fs::create_dir(case.path("lie")).expect("made");
    pool.await_free(17);
    for (what, lie) in LIES {
        let private = |vma: &Vma| vma.is_huge() && vma.backing == Backing::Anon;
        case.rewrite("img", "lie", |images| lie(first(images, private)));
        case.rejects("lie", pid, what);
        pool.await_free(17);
    }
    let enormous = |images: &mut Vec<ProcessImage>| {
        let vma = first(images, Vma::is_huge);
        vma.start = 1 << 30;
        vma.end = 1 << 44;
        images[0].mm.vmas.retain(|other| other.is_huge() && other.end == 1 << 44);
    };
    case.rewrite("img", "lie", enormous);
    case.rejects("lie", pid, "more than there is");
    for (what, lie) in LIES_OF_OBJECTS {
        case.rewrite_with(
            "img",
            "lie",
            |_| (),
            |object| {
                if object.is_huge() {
                    lie(object);
                }
            },
        );
        case.rejects("lie", pid, what);
        pool.await_free(17);
    }
    case.passes(case.restore(), "huge-pages");
    pool.await_free(17);
}
