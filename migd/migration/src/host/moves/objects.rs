//! Contents without a name at a host ([`checkpoint::image::objects`]). An object that came keeps the name
//! that it has at home, whatever it is here, and moves on under that name.

use checkpoint::dump::objects::Object;
use checkpoint::image::objects::{ObjectImage, ObjectKey, ObjectKind};
use checkpoint::image::{Backing, FileKind, ProcessImage};
use checkpoint::restore::objects::{Objects, memfd};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;

/// Used in place of `st_dev` for objects that guests made away from home. These objects get numbers of their
/// own, as a node's inode numbers may equal those of another node.
const MADE_AWAY: u64 = u64::MAX - 1;

/// The objects that came, by their device and inode number here. The kernel does not use inode numbers of memory again.
#[derive(Debug, Default)]
pub struct Known(BTreeMap<ObjectKey, ObjectImage>);

/// The file that an object becomes here. A deleted file belongs to home's file system, so its contents are
/// put into a memfd.
pub fn give(image: &ObjectImage) -> io::Result<Option<File>> {
    match &image.kind {
        ObjectKind::Deleted { path, .. } => memfd(path).map(Some),
        _ => Ok(None),
    }
}

impl Known {
    /// Notes the objects that have come.
    pub fn of(objects: &Objects) -> io::Result<Known> {
        let known = objects.files().map(|(image, file)| {
            let meta = file.metadata()?;
            Ok(((meta.dev(), meta.ino()), image.clone()))
        });
        known.collect::<io::Result<_>>().map(Known)
    }

    /// The names that the objects have at home, by their names here.
    pub fn names_at_home(&self) -> BTreeMap<ObjectKey, ObjectKey> {
        self.0.iter().map(|(here, image)| (*here, image.key)).collect()
    }

    /// Gives objects that were found in the guests the names and kinds that they have at home.
    pub fn rename(&self, images: &mut [ProcessImage], objects: &mut [Object]) {
        let mut names: BTreeMap<ObjectKey, ObjectKey> = BTreeMap::new();
        let mut used: BTreeSet<ObjectKey> = self.0.values().map(|image| image.key).collect();
        for object in objects {
            let here = object.image.key;
            match self.0.get(&here) {
                Some(image) => {
                    object.image.key = image.key;
                    if let ObjectKind::Deleted { .. } = image.kind {
                        object.image.kind = image.kind.clone();
                    }
                }
                None => {
                    let free = (0..).map(|n| (MADE_AWAY, n)).find(|key| !used.contains(key));
                    object.image.key = free.expect("fewer objects than numbers");
                    used.insert(object.image.key);
                }
            }
            names.insert(here, object.image.key);
        }
        for image in images {
            for vma in &mut image.mm.vmas {
                if let Backing::Object { key, .. } = &mut vma.backing
                    && let Some(&name) = names.get(key)
                {
                    *key = name;
                }
            }
            let files = image.files.files.iter_mut().chain(&mut image.files.in_flight);
            for file in files.filter(|file| file.kind == FileKind::Memfd) {
                let here = (file.stat.0, file.stat.1);
                let Some(&name) = names.get(&here) else { continue };
                (file.stat.0, file.stat.1) = name;
                if let Some(ObjectImage { kind: ObjectKind::Deleted { path, .. }, .. }) = self.0.get(&here) {
                    file.kind = FileKind::Regular { deleted: true };
                    file.link = [path.as_slice(), b" (deleted)"].concat();
                }
            }
        }
    }
}
