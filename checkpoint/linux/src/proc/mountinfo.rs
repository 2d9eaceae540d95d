//! The mounts that a process sees (proc_pid_mountinfo(5)).

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

/// One line of the table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mount {
    /// The number that statx(2) tells as `stx_mnt_id`.
    pub id: u64,
    /// The number of the mount on which this one lies.
    pub parent: u64,
    pub device: u64,
    /// The mounted folder, within its file system.
    pub root: PathBuf,
    pub point: PathBuf,
    /// The type of the file system, such as `nfs4`.
    pub kind: String,
    pub source: OsString,
    /// The options of the mount, and then those of its file system.
    pub options: Vec<String>,
}

impl Mount {
    pub fn has(&self, option: &str) -> bool {
        self.options.iter().any(|one| one == option)
    }

    /// The value of an option `name=value`.
    pub fn value(&self, name: &str) -> Option<&str> {
        self.options.iter().find_map(|one| one.strip_prefix(name)?.strip_prefix('='))
    }

    fn parse(line: &[u8]) -> Option<Mount> {
        let fields: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
        let (of_mount, of_file_system) = fields.split_at((6..fields.len()).find(|&at| fields[at] == b"-")?);
        // Some file systems leave blanks in their options.
        let (&[id, parent, device, root, point, own, ..], &[_, kind, source, common, ..]) =
            (of_mount, of_file_system)
        else {
            return None;
        };
        let text = |field| str::from_utf8(field).ok();
        let (major, minor) = text(device)?.split_once(':')?;
        let options = [own, common].into_iter().flat_map(|list| list.split(|byte| *byte == b','));
        Some(Mount {
            id: text(id)?.parse().ok()?,
            parent: text(parent)?.parse().ok()?,
            device: libc::makedev(major.parse().ok()?, minor.parse().ok()?),
            root: unescape(root).into(),
            point: unescape(point).into(),
            kind: String::from_utf8_lossy(kind).into_owned(),
            source: unescape(source),
            options: options.map(|one| String::from_utf8_lossy(one).into_owned()).collect(),
        })
    }
}

/// The mounts of this process.
pub fn own() -> io::Result<Vec<Mount>> {
    Ok(parse(&std::fs::read("/proc/self/mountinfo")?))
}

/// The mounts of a process.
pub fn of(pid: i32) -> io::Result<Vec<Mount>> {
    Ok(parse(&super::read(pid, "mountinfo")?))
}

pub fn parse(table: &[u8]) -> Vec<Mount> {
    table.split(|byte| *byte == b'\n').filter_map(Mount::parse).collect()
}

/// The mount in which a path lies, if no link is on the way. Mounts that others cover do not count.
pub fn visible_at<'a>(all: &'a [Mount], path: &Path) -> Option<&'a Mount> {
    let is_root = |mount: &&Mount| all.iter().all(|other| other.id != mount.parent || other.id == mount.id);
    let inner = |above: &&'a Mount| {
        let on_it = all.iter().filter(|mount| mount.parent == above.id && mount.id != above.id);
        on_it.filter(|mount| path.starts_with(&mount.point)).min_by_key(|mount| mount.point.as_os_str().len())
    };
    std::iter::successors(all.iter().filter(is_root).find(|mount| mount.point == Path::new("/")), inner)
        .take(all.len())
        .last()
}

/// Decodes a field, in which a blank is `\040`.
fn unescape(mut field: &[u8]) -> OsString {
    let mut out = Vec::with_capacity(field.len());
    while let [first, rest @ ..] = field {
        let digits = rest.get(..3).filter(|_| *first == b'\\');
        let code = digits.and_then(|digits| u8::from_str_radix(str::from_utf8(digits).ok()?, 8).ok());
        out.push(code.unwrap_or(*first));
        field = &rest[if code.is_some() { 3 } else { 0 }..];
    }
    OsString::from_vec(out)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_covered_mount_is_not_visible() {
        let line = |&(id, parent, point): &(u64, u64, &str)| {
            format!("{id} {parent} 0:{id} / {point} rw - tmpfs none rw\n")
        };
        let table = [(2, 1, "/"), (3, 2, "/a/b"), (4, 2, "/a"), (5, 2, "/c"), (6, 5, "/c"), (7, 6, "/c/d")];
        let all = parse(String::from_iter(table.iter().map(line)).as_bytes());
        let found = ["/a/b", "/c", "/c/d/e", "/cd"]
            .map(|path| visible_at(&all, Path::new(path)).map(|mount| mount.id));
        assert_eq!(found, [4, 6, 7, 2].map(Some));
    }

    #[test]
    fn a_blank_in_the_options_loses_no_mount() {
        assert_eq!(
            parse(b"36 35 0:52 / /a\\04 rw - 9p C: rw,aname=C:\\My Files,cache=5")[0].point,
            Path::new("/a\\04")
        );
    }

    #[test]
    fn a_line_with_tags_and_a_blank() {
        let line =
            b"36 35 0:52 /a /my\\040data ro,noatime shared:1 master:2 - nfs4 big:/a rw,addr=10.0.0.9\n";
        let [mount] = &parse(line)[..] else { panic!("one line is one mount") };
        assert_eq!((mount.id, mount.parent, mount.device), (36, 35, libc::makedev(0, 52)));
        assert_eq!((mount.root.to_str(), mount.point.to_str()), (Some("/a"), Some("/my data")));
        assert_eq!((mount.kind.as_str(), mount.source.to_str()), ("nfs4", Some("big:/a")));
        assert_eq!(
            (mount.has("ro"), mount.value("addr"), mount.value("add")),
            (true, Some("10.0.0.9"), None)
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(7), ..Default::default() })]

        #[test]
        fn any_name_comes_back(name in prop::collection::vec(any::<u8>(), 1..40)) {
            let escape = |byte: &u8| match byte {
                b' ' | b'\t' | b'\n' | b'\\' => format!("\\{byte:03o}").into_bytes(),
                _ => vec![*byte],
            };
            let line = [&b"1 0 8:1 / "[..], &name.iter().flat_map(escape).collect::<Vec<_>>(), b" rw - ext4 x rw"];
            let points: Vec<_> = parse(&line.concat()).into_iter().map(|it| it.point.into_os_string()).collect();
            prop_assert_eq!(points, [OsString::from_vec(name)]);
        }
    }
}
