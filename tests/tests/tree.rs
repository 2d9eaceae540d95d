//! Checks the structure of the source tree: each type owns a small state in one folder, and each crate knows only those below it.

use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use syn::{Attribute, ImplItem, Item, Meta, Type};

const MOST_FIELDS: usize = 20;

/// A crate may use those that it points to, and all that these may use. `tools` is each crate in that folder.
const ARROWS: [(&str, &[&str]); 14] = [
    ("tools", &["command_line", "queue_api", "setup"]),
    ("migd", &["migration", "queue", "remote_store", "web"]),
    ("migration", &["net"]),
    ("net", &["homefs", "wire"]),
    ("homefs", &["machine"]),
    ("wire", &["api", "cluster_key", "machine"]),
    ("machine", &["checkpoint"]),
    ("checkpoint", &["linux"]),
    ("queue", &["loadsched", "machine", "queue_api", "setup"]),
    ("remote_store", &["api", "checkpoint"]),
    ("web", &["queue_api"]),
    ("queue_api", &["api", "linux"]),
    ("setup", &["api", "cluster_key", "linux"]),
    ("api", &["loadsched"]),
];

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the source tree")
}

/// The product's libraries as cargo describes them, by their folders.
fn libraries() -> BTreeMap<PathBuf, Value> {
    let mut cargo = std::process::Command::new(env!("CARGO"));
    cargo.args(["metadata", "--no-deps", "--offline", "--format-version=1"]).current_dir(root());
    let metadata: Value = serde_json::from_slice(&cargo.output().expect("cargo runs").stdout).expect("JSON");
    let with_folder = |package: &Value| {
        let folder = Path::new(package["manifest_path"].as_str()?).parent()?.strip_prefix(root()).ok()?;
        (folder != Path::new("") && !folder.starts_with("tests")).then(|| (folder.into(), package.clone()))
    };
    metadata["packages"].as_array().expect("packages").iter().filter_map(with_folder).collect()
}

/// The items of a file or folder with their files, without those of tests.
fn items(path: &Path) -> Vec<(PathBuf, Item)> {
    let name = path.file_name().and_then(|name| name.to_str()).expect("a name");
    if name == "tests" || name.ends_with("tests.rs") {
        return Vec::new();
    }
    if let Ok(entries) = fs::read_dir(root().join(path)) {
        return entries.flat_map(|entry| items(&path.join(entry.expect("an entry").file_name()))).collect();
    }
    if !name.ends_with(".rs") {
        return Vec::new();
    }
    let text = fs::read_to_string(root().join(path)).expect("text");
    let mut left = syn::parse_file(&text).unwrap_or_else(|error| panic!("{path:?}: {error}")).items;
    let mut found = Vec::new();
    while let Some(item) = left.pop() {
        match item {
            Item::Mod(module) if !says(&module.attrs, "cfg", &["test"]) => {
                left.extend(module.content.into_iter().flat_map(|(_, items)| items));
            }
            item => found.push((path.into(), item)),
        }
    }
    found
}

/// Whether there is an attribute `name(…)` with one of these words.
fn says(attributes: &[Attribute], name: &str, words: &[&str]) -> bool {
    attributes.iter().any(|attribute| {
        matches!(&attribute.meta, Meta::List(list) if list.path.is_ident(name)
            && list.tokens.to_string().split([' ', ',']).any(|word| words.contains(&word)))
    })
}

/// A struct or an enum, with what its inherent `impl` blocks show.
#[derive(Default)]
struct Definition {
    name: String,
    file: PathBuf,
    /// The number of fields, or 0 for the record of a format or of options.
    fields: usize,
    /// A method takes `self`.
    has_behaviour: bool,
    impls: BTreeSet<PathBuf>,
}

fn definitions_of(library: &Path) -> Vec<Definition> {
    let items = items(&library.join("src"));
    let mut all = Vec::new();
    for (file, item) in &items {
        let (name, fields) = match item {
            Item::Struct(it) => {
                let is_record = says(&it.attrs, "repr", &["C"])
                    || says(&it.attrs, "derive", &["Serialize", "Deserialize", "Args", "Parser"]);
                (&it.ident, if is_record { 0 } else { it.fields.len() })
            }
            Item::Enum(it) => (&it.ident, 0),
            _ => continue,
        };
        all.push(Definition { name: name.to_string(), file: file.clone(), fields, ..Definition::default() });
    }
    for (file, item) in &items {
        let Item::Impl(block) = item else { continue };
        let Type::Path(of) = &*block.self_ty else { continue };
        let name = &of.path.segments.last().expect("a name").ident;
        // Of several types with one name, the nearest is meant.
        let nearness = |it: &&mut Definition| it.file.iter().zip(file).take_while(|(a, b)| a == b).count();
        if let Some(it) = all.iter_mut().filter(|it| *name == it.name).max_by_key(nearness)
            && block.trait_.is_none()
            && !says(&block.attrs, "cfg", &["test"])
        {
            let takes_self =
                |item: &ImplItem| matches!(item, ImplItem::Fn(it) if it.sig.receiver().is_some());
            it.has_behaviour |= block.items.iter().any(takes_self);
            it.impls.insert(file.clone());
        }
    }
    all
}

/// Fails with all that `fault` says about the product's types.
fn check_types(fault: impl Fn(&Definition) -> Option<String>) {
    static ALL: LazyLock<Vec<Definition>> =
        LazyLock::new(|| libraries().keys().flat_map(|library| definitions_of(library)).collect());
    assert!(ALL.iter().filter(|it| it.has_behaviour).count() > 300, "too few types were found");
    let told = |it: &Definition| Some(format!("{} of {}: {}\n", it.name, it.file.display(), fault(it)?));
    let faults: String = ALL.iter().filter_map(told).collect();
    assert!(faults.is_empty(), "\n{faults}");
}

#[test]
fn a_struct_with_behaviour_has_few_fields() {
    check_types(|it| (it.has_behaviour && it.fields > MOST_FIELDS).then(|| format!("{} fields", it.fields)));
}

#[test]
fn the_methods_of_a_type_lie_in_one_folder() {
    // The file `a.rs` may count as a part of its module's folder `a`.
    let folders = |file: &PathBuf| [file.with_file_name(""), file.with_extension("")];
    check_types(|it| {
        let has_all = |folder| it.impls.iter().all(|file| folders(file).contains(folder));
        let all: BTreeSet<PathBuf> = it.impls.iter().map(|file| file.with_file_name("")).collect();
        (!folders(it.impls.first()?).iter().any(has_all)).then(|| format!("methods in {all:?}"))
    });
}

fn may_use(user: &str, used: &str) -> bool {
    let mut next = ARROWS.iter().filter(|(from, _)| *from == user).flat_map(|(_, to)| *to);
    next.any(|to| *to == used || may_use(to, used))
}

#[test]
fn a_crate_knows_only_those_below_it() {
    assert!(may_use("migd", "linux") && !may_use("tools", "checkpoint"));
    for (folder, package) in libraries() {
        let user =
            if folder.starts_with("tools") { "tools" } else { package["name"].as_str().expect("a name") };
        let all = package["dependencies"].as_array().expect("dependencies");
        for used in all.iter().filter(|used| used["path"].is_string() && used["kind"].is_null()) {
            let used = used["name"].as_str().expect("a name");
            assert!(may_use(user, used), "{} must not use {used}", folder.display());
        }
    }
}
