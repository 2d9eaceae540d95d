use super::*;
use std::os::unix::fs::{FileExt, symlink};
use std::os::unix::net::UnixListener;

/// Makes files of each kind in a new folder.
fn fill(top: &Path) {
    let at = |name: &str| top.join(name);
    fs::create_dir_all(at("below")).expect("made");
    File::create(at("holes")).and_then(|file| file.write_all_at(b"end", 1 << 30)).expect("written");
    fs::write(at("plain"), "as it was").expect("written");
    fs::hard_link(at("holes"), at("below/same")).expect("linked");
    symlink("nowhere", at("link")).expect("linked");
    UnixListener::bind(at("socket")).expect("bound");
    fs::set_permissions(at("below"), Permissions::from_mode(0o550)).expect("set");
}

/// A line for each name at and below a path, with the last bytes of its file.
fn look(path: &Path) -> Vec<String> {
    let (found, mut end) = (path.symlink_metadata().expect("is there"), [0; 4]);
    if found.is_file() {
        File::open(path).and_then(|file| file.read_exact_at(&mut end, found.len() - 4)).expect("read");
    }
    let length = (!found.is_dir()).then_some(found.len());
    let mut lines =
        vec![format!("{path:?} {:?}", (found.mode(), found.nlink(), found.modified(), length, end))];
    lines.extend(fs::read_dir(path).into_iter().flatten().flatten().flat_map(|entry| look(&entry.path())));
    lines.sort();
    lines
}

#[test]
fn a_tree_comes_again_as_it_was() {
    let place = tempfile::tempdir().expect("a folder");
    let tops = ["own", "missing"].map(|name| place.path().join(name));
    fill(&tops[0]);
    let (before, mut sent) = (look(&tops[0]), Vec::new());
    tree::send(&tops, &mut sent).expect("sent");
    assert!(sent.len() < 1 << 22 && tree::receive(&tops, &mut &sent[..]).is_err());
    fs::rename(&tops[0], place.path().join("aside")).expect("renamed");
    assert!(tree::receive(&tops[1..], &mut &sent[..]).is_err());
    tree::receive(&tops, &mut &sent[..]).expect("received");
    assert_eq!(look(&tops[0]), before);
}

#[test]
fn later_changes_are_taken_back_in_the_same_inodes() {
    let place = tempfile::tempdir().expect("a folder");
    let [top, later, copy, outside] = ["own", "later", "copy", "outside"].map(|name| place.path().join(name));
    let (tops, at) = ([top.clone(), later.clone()], |name: &str| top.join(name));
    fill(&top);
    let inodes = || ["", "plain"].map(|name| at(name).metadata().expect("is there").ino());
    let before = (look(&top), inodes());
    assert!(save(&tops, &copy, 100).is_err() && !copy.exists());
    save(&tops, &copy, u64::MAX).expect("saved");

    [&later, &outside, &at("plain")]
        .into_iter()
        .try_for_each(|path| fs::write(path, "of a later time"))
        .expect("written");
    fs::remove_file(at("holes")).and_then(|()| symlink(&outside, at("holes"))).expect("replaced");
    fs::remove_file(at("link")).and_then(|()| fs::create_dir_all(at("link/deep"))).expect("replaced");
    Saved::open(&copy).and_then(|saved| saved.put_back()).expect("put back");
    assert_eq!((look(&top), inodes()), before);
    assert!(!later.exists() && fs::read(&outside).is_ok_and(|text| text == b"of a later time"));

    File::options().write(true).open(&copy).and_then(|file| file.write_all_at(b"?", 99)).expect("written");
    assert!(Saved::open(&copy).is_err_and(|error| error.to_string().contains("damaged")));
}

#[test]
fn a_copy_of_format_1_opens() {
    let sample = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/checkpoints/format-1.scratch");
    let saved = Saved::open(&sample).expect("opens");
    let kind = |name: &str| saved.listed[&saved.tops[0].join(name)].kind;
    assert_eq!((&saved.tops[..], saved.listed.len()), (&["/tmp/mosrun-1".into()][..], 5));
    assert_eq!(["below", "link", "fifo"].map(kind), [libc::S_IFDIR, libc::S_IFLNK, libc::S_IFIFO]);
}
