use super::part::{Entry, Head};
use super::store::{self, Checkpoint, Draft, Manifest};
use super::*;
use crate::dump::tree::FrozenTree;
use crate::image::stream::{Item, StreamReader};
use linux::mapping::PAGE;
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::fs;
use std::io::Read;
use std::path::Path;
use std::process::{Command, Stdio};

/// The state of any process.
fn some_state() -> crate::image::ProcessImage {
    let mut child = Command::new("sleep").arg("60").stdin(Stdio::null()).spawn().expect("starts");
    let mut tree = FrozenTree::freeze(child.id() as i32).expect("stands");
    let image = tree.read_states().expect("is read").remove(0);
    tree.thaw().expect("runs");
    child.kill().and_then(|()| child.wait()).expect("ends");
    image
}

/// First page, number of pages, and their byte; `None`: they are void.
type PageRun = (u64, u64, Option<u8>);

fn commit(folder: &Path, earlier: &Chain, words: &[PageRun], carried: (u64, u64)) -> (Checkpoint, Chain) {
    static STATE: std::sync::OnceLock<crate::image::ProcessImage> = std::sync::OnceLock::new();
    let state = STATE.get_or_init(some_state);
    let mut draft = Draft::begin(folder).expect("begins");
    let mut part = Part::new(&mut draft).expect("begins");
    let word = |&(first, pages, byte): &PageRun| match byte {
        Some(byte) => Entry::Data(first * PAGE, vec![byte; (pages * PAGE) as usize]),
        None => Entry::Same(first * PAGE, pages * PAGE),
    };
    let image = Head::Image(vec![vec![(carried.0 * PAGE, carried.1 * PAGE)]]);
    let entries = [Entry::Head(Head::Round(state.pid))].into_iter().chain(words.iter().map(word));
    let stranger = [Entry::Head(Head::Round(state.pid + 1)), Entry::Data(0, vec![99; 40 * PAGE as usize])];
    for entry in entries.chain(stranger).chain([Entry::Head(image), Entry::State(Box::new(state.clone()))]) {
        part.put(entry).expect("is written");
    }
    part.finish().expect("ends");
    draft.commit(Manifest::default(), earlier).expect("is committed")
}

/// The first byte of each page of an image, which must have no page twice.
fn pages_of(image: impl Read) -> BTreeMap<u64, u8> {
    let mut stream = StreamReader::new(image).expect("begins");
    stream.states().expect("has a state");
    let mut pages = BTreeMap::new();
    loop {
        let (addr, bytes) = match stream.next().expect("is whole") {
            Item::Data { addr, bytes } => (addr, bytes.to_vec()),
            Item::Zero { addr, len } => (addr, vec![0; len as usize]),
            _ => return pages,
        };
        for (at, page) in bytes.chunks(PAGE as usize).enumerate() {
            assert_eq!(pages.insert(addr / PAGE + at as u64, page[0]), None);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]
    #[test]
    fn each_page_comes_once_with_its_last_contents(
        parts in prop::collection::vec(prop::collection::vec((0..32u64, 1..8u64, prop::option::of(0..4u8)), 0..8), 1..4),
        carried in (0..8u64, 24..40u64),
    ) {
        let folder = tempfile::tempdir().expect("a folder");
        let (mut chain, mut wanted) = (Chain::default(), BTreeMap::new());
        for words in &parts {
            chain = commit(folder.path(), &chain, words, carried).1;
            for (page, byte) in words.iter().flat_map(|&(first, pages, byte)| (first..first + pages).map(move |page| (page, byte))) {
                wanted.remove(&page);
                wanted.extend(byte.filter(|_| (carried.0..carried.1).contains(&page)).map(|byte| (page, byte)));
            }
            prop_assert_eq!(&pages_of(chain.as_taken().expect("opens")), &wanted);
        }
    }
}

fn names(folder: &Path) -> Vec<String> {
    let entries = fs::read_dir(folder).expect("is there").flatten();
    let mut names: Vec<_> = entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
    names.sort();
    names
}

#[test]
fn parts_stay_as_long_as_a_checkpoint_needs_them() {
    let top = tempfile::tempdir().expect("a folder");
    let folder = top.path().join("series");
    drop(Draft::begin(&folder).expect("begins"));
    assert!(!folder.exists(), "nothing is left of a draft");
    let (_, first) = commit(&folder, &Chain::default(), &[(1, 1, Some(1))], (0, 9));
    let (_, second) = commit(&folder, &first, &[(2, 1, Some(2))], (0, 9));
    assert!(second.may_grow(&folder));
    let (third, _) = commit(&folder, &Chain::default(), &[(3, 1, Some(3))], (0, 9));
    store::prune(&folder, 2).expect("prunes");
    assert_eq!(names(&folder), ["000001.part", "000002.json", "000002.part", "000003.json", "000003.part"]);
    let found = store::manifests(top.path()).expect("lists");
    let opened = Checkpoint::at(&found[0][0]).and_then(|one| one.open()?.standing_alone());
    assert_eq!(pages_of(opened.expect("opens")), BTreeMap::from([(1, 1), (2, 2)]));
    store::prune(&folder, 1).expect("prunes");
    assert_eq!(names(&folder), ["000003.json", "000003.part"]);
    assert!(!second.may_grow(&folder));
    store::remove(&third.path()).expect("removes");
    assert!(!folder.exists());
}

#[test]
fn a_damaged_part_is_named() {
    let folder = tempfile::tempdir().expect("a folder");
    let (_, first) = commit(folder.path(), &Chain::default(), &[(1, 1, Some(1))], (0, 9));
    let (second, _) = commit(folder.path(), &first, &[(2, 1, Some(2))], (0, 9));
    for name in ["000001.part", "000002.part"] {
        let path = folder.path().join(name);
        let whole = fs::read(&path).expect("is there");
        for at in (0..whole.len()).step_by(whole.len() / 40) {
            let mut changed = whole.clone();
            changed[at] ^= 0x41;
            for damaged in [&changed[..], &whole[..at]] {
                fs::write(&path, damaged).expect("is written");
                let error = second.open().and_then(|chain| chain.as_taken()).err().expect("is refused");
                assert!(error.to_string().starts_with(&format!("{name} is damaged")), "{error}");
            }
        }
        fs::write(&path, whole).expect("is written");
    }
}

/// The sample is a `sleep` that was away: a whole part, and one with changes.
#[test]
fn checkpoints_of_earlier_releases_open() {
    let found =
        store::manifests(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/checkpoints")).expect("lists");
    assert!(!found.is_empty());
    for path in found.concat() {
        let image = || Checkpoint::at(&path).and_then(|one| one.open()?.standing_alone()).expect("opens");
        let states = StreamReader::new(image()).and_then(|mut stream| stream.states()).expect("has states");
        assert!(states[0].files.files.iter().any(|file| file.link == b"/srv/out"), "{path:?}");
        assert_eq!(pages_of(image()).len(), 25, "{path:?}");
    }
}
