//! The packaged settings file and the page of settings must have every setting, with its true default.

use setup::config::Settings;
use setup::values::Values;
use std::collections::BTreeSet;

const FILE: &str = include_str!("../../../tools/debian/migd.toml");
const PAGE: &str = include_str!("../../../docs/settings.md");

fn all_settings() -> BTreeSet<String> {
    // serde names the fields of the struct in this error.
    let error = toml::from_str::<Settings>("zzz = 1").expect_err("unknown").message().to_string();
    let fields = error.split_once("expected one of").expect("a list").1.split('`').skip(1).step_by(2);
    let top = fields.filter(|field| *field != "policy").map(String::from);
    top.chain(Values::default().show().into_keys()).collect()
}

/// The key and the value of a line that is a setting, commented out.
fn setting(line: &str) -> Option<(&str, &str)> {
    line.strip_prefix('#').filter(|rest| !rest.starts_with(' '))?.split_once(" = ")
}

fn read(text: &str) -> Settings {
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&file, text).expect("written");
    Settings::from_file(Some(file.path())).expect("the daemon takes it")
}

#[test]
fn the_packaged_file_explains_every_setting_and_sets_none() {
    assert_eq!(format!("{:?}", read(FILE)), format!("{:?}", Settings::default()));
    let lines: Vec<&str> = FILE.lines().collect();
    let mut found = BTreeSet::new();
    for pair in lines.windows(2) {
        if let Some((key, _)) = setting(pair[1]) {
            assert!(pair[0].starts_with("# "), "{key} has no explanation");
            assert!(found.insert(key.to_string()), "{key} is there twice");
        }
    }
    assert_eq!(found, all_settings(), "tools/debian/migd.toml");
}

#[test]
fn the_packaged_file_shows_the_defaults() {
    let active = |line: &'static str| setting(line).map_or(line, |_| &line[1..]);
    let shown = read(&FILE.lines().map(active).collect::<Vec<_>>().join("\n")).resolve().expect("usable");
    let usual = Settings { name: Some("n".into()), ..Settings::default() }.resolve().expect("usable");
    // A setting that shows an example has to say what its default is.
    for key in usual.fixed_differences(&shown) {
        let explanation = FILE.split("\n\n").find(|part| part.contains(&format!("\n#{key} = ")));
        assert!(explanation.is_some_and(|text| text.contains("Default:")), "{key}");
    }
    let mut values = Values::default();
    for (key, value) in &shown.policy {
        values.set(key, value).expect("usable");
    }
    assert_eq!(values.show(), Values::default().show());
}

#[test]
fn the_page_has_every_setting_with_the_default_of_the_packaged_file() {
    let defaults = Values::default();
    for key in all_settings() {
        let row = PAGE.lines().find(|line| line.starts_with(&format!("| `{key}` |")));
        let row = row.unwrap_or_else(|| panic!("docs/settings.md has no row for {key}"));
        if let Some((_, value)) =
            FILE.lines().filter_map(setting).find(|one| one.0 == key && defaults.has(&key))
        {
            assert!(row.contains(&format!("| `{value}` |")), "the default of {key} is {value}: {row}");
        }
    }
}
