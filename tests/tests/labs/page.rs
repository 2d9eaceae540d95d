//! Tests the web page in Chromium: with mouse and keyboard on a lab, and with a large cluster that is made up.
//!
//! ```sh
//! PAGE_SCREENSHOTS=FOLDER tests/run page::                  # also saves pictures
//! ```

mod browser;
mod choices;
mod large;
mod network;
mod queue;

use browser::Browser;
use large::{Large, MARKUP};
use serde_json::{Value, json};
use std::time::Duration;
use systest::lab::{Lab, wait_for, wait_until};

const ADDRESS: &str = "127.0.0.1:7780";

/// A lab whose first node serves the page, and a browser on that node. `None`: the test is skipped.
fn lab_with_page(nodes: u32) -> Option<(Lab, Browser)> {
    if !(systest::can_run_labs() && browser::is_installed()) {
        return None;
    }
    let lab = Lab::up(nodes);
    lab.put("../etc/migd.toml", format!("web = '{ADDRESS}'\n"));
    lab.verb("restart", &["--daemon", "node1"]).ok();
    for number in 1..=nodes {
        lab.await_up(&format!("node{number}"), nodes as usize);
        lab.sh(&format!("node{number}"), "mosctl lstay").ok();
    }
    let browser = Browser::start(Some(lab.init("node1")));
    Some((lab, browser))
}

/// Starts a job of this user, and returns the selector of its chip.
fn start(lab: &Lab, user: &str, home: &str, job: &str, command: &str) -> String {
    lab.sh_as(user, home, &format!("cd /tmp; mosrun -J {job} {command} >/dev/null 2>&1 </dev/null &")).ok();
    format!(".chip[data-key='{home}/{}']", lab.await_job(home, job))
}

fn log_in(lab: &Lab, browser: &mut Browser) {
    browser.open(lab.sh("node1", "mosctl web").ok().trim());
    browser.until_text("#user", "root");
}

fn card(node: &str) -> String {
    format!(".node[data-node='{node}']")
}

/// Waits until the page shows a chip at rest on a node.
#[track_caller]
fn arrives(browser: &mut Browser, chip: &str, node: &str) {
    browser.until(&format!("document.querySelector({:?})", format!("{} {chip}:not(.moving)", card(node))));
}

#[test]
fn a_user_moves_processes_with_mouse_and_keyboard() {
    let Some((lab, mut browser)) = lab_with_page(3) else { return };
    let user = lab.user();
    // The job's home is not the node that serves the page.
    let chip = start(&lab, &user, "node2", "solver", "sleep 654");
    let roots = start(&lab, "root", "node1", "backup", "sleep 987");
    let job = || lab.job("node2", "solver").expect("known");
    browser.window(1280, 1000, "light");

    browser.open(&format!("http://{ADDRESS}/"));
    arrives(&mut browser, &chip, "node2");
    browser.drag(&chip, &card("node3"));
    browser.until_text("#toast", "Log in first");
    assert_eq!(browser.value("/sleep (654|987)/.test(document.body.innerHTML)"), false);

    browser.open(lab.sh_as(&user, "node1", "mosctl web").ok().trim());
    browser.until_text("#rows", "sleep 654");
    assert_eq!(
        browser.value("[location.hash, document.body.innerHTML.includes('sleep 987')]"),
        json!(["", false])
    );
    browser.drag(&roots, &card("node3"));
    browser.until_text("#toast", "not yours");
    browser.drag(&chip, &card("node3"));
    arrives(&mut browser, &chip, "node3");
    assert_eq!(job()["node"], "node3");
    browser.until_text("#moves", "node2 → node3");
    browser.until_text("#moves", "frozen");
    browser.until_text("#log", "of job solver moved from node2 to node3");
    browser.until_text("#why", "Stay: ");
    browser.click(&chip, 2);
    arrives(&mut browser, &chip, "node2");

    // From here on, only the keyboard is used. The first node in the dialog follows "the best node".
    browser.call("Page.reload", json!({}));
    browser
        .until("document.querySelector('#rows').children.length == 2 && !document.querySelector('.chosen')");
    browser.press(&["Tab", "Enter", "End", "m"]);
    browser.until_text("#question[open]", "Move solver");
    browser.press(&["ArrowDown", "Enter"]);
    arrives(&mut browser, &chip, "node1");
    browser.press(&["p"]);
    browser.until_text("#route", "pinned");
    assert_eq!((&job()["node"], &job()["locked"]), (&json!("node1"), &json!(true)));
    browser.press(&["h"]);
    browser.until_text("#question[open]", "It is pinned to node1");
    browser.click("#question[open] #yes", 1);
    arrives(&mut browser, &chip, "node2");
    assert_eq!(nameless_controls(&mut browser), Vec::<Value>::new());

    log_in(&lab, &mut browser);
    browser.click(&format!("{} button:not([hidden])", card("node3")), 1);
    browser.click("#question[open] #yes", 1);
    browser.until_text(&card("node3"), "drained");
    assert_eq!(lab.sh("node1", "migrate job:backup node3").status, 3);
    browser.click(&chip, 1);
    browser.click("[data-act=end]", 1);
    browser.click("#question[open] #yes", 1);
    browser.until_text("#finished", "solver killed (143)");
    wait_until("its end", || lab.job("node2", "solver").is_none());
    assert_eq!(browser.complaints, Vec::<String>::new());
}

/// The controls and pictures for which a screen reader has no name.
fn nameless_controls(browser: &mut Browser) -> Vec<Value> {
    let tree = browser.call("Accessibility.getFullAXTree", json!({}));
    let nodes = tree["nodes"].as_array().expect("nodes");
    let roles = ["button", "link", "searchbox", "combobox", "treegrid", "image", "columnheader", "region"];
    let controls: Vec<&Value> =
        nodes.iter().filter(|node| roles.iter().any(|role| node["role"]["value"] == *role)).collect();
    assert!(controls.len() > 20, "{} controls", controls.len());
    controls
        .into_iter()
        .filter(|node| node["name"]["value"].as_str().is_none_or(str::is_empty))
        .cloned()
        .collect()
}

#[test]
fn sixty_nodes_and_two_thousand_processes_fit_any_window() {
    if !browser::is_installed() {
        return;
    }
    let large = Large::serve(web::LIFETIMES);
    let mut browser = Browser::start(None);
    browser.window(1440, 1500, "light");
    browser.open(&large.link);
    browser.until_text("#rows", MARKUP);
    let counted = "[document.querySelectorAll('.node').length, document.querySelector('#tree').ariaRowCount,
        document.querySelector('#rows').children.length < 40, document.querySelectorAll('main img').length]";
    assert_eq!(browser.value(counted), json!([60, "2001", true, 0]));

    browser.press(&["/", "Enter", "End"]);
    browser.until_text("#rows [aria-selected=true][aria-level='2']", "part1999.c");
    browser.press(&["ArrowLeft", "ArrowLeft"]);
    browser.until("document.querySelector('#tree').ariaRowCount == 1998");
    browser.press(&["/", "t", "7", "7", "7"]);
    browser.until("document.querySelector('#tree').ariaRowCount == 2");
    browser.drag("#rows [data-key='node4/1777']", &card("node42"));
    let asked = wait_for("the request", || {
        large.requests.lock().drain(..).find(|one| one["ask"]["request"] == "migrate")
    });
    assert_eq!([&asked["node"], &asked["ask"]["what"], &asked["ask"]["to"]], ["node4", "1777", "node42"]);
    browser.value("document.querySelector('#filter').value = ''");
    browser.click("#headings .memory button", 1);
    browser.until_text("#rows > :first-child", "run-499");
    browser.screenshot("large");

    for (width, colours, page) in [(360, "dark", "rgb(13, 17, 25)"), (820, "light", "rgb(243, 245, 249)")] {
        browser.window(width, 800, colours);
        browser.until(&format!("getComputedStyle(document.body).backgroundColor == '{page}'"));
        assert_eq!(
            browser.value("document.documentElement.scrollWidth"),
            width,
            "nothing is wider than the window"
        );
    }
    assert_eq!(browser.complaints, Vec::<String>::new());
}

#[test]
#[ignore = "makes the README's picture: see the top of this file"]
fn pictures() {
    let Some((lab, mut browser)) = lab_with_page(4) else { return };
    (1..=4).for_each(|number| drop(lab.sh(&format!("node{number}"), "mosctl nolstay").ok()));
    lab.sh("node1", "seq 3000000 >/tmp/reads.txt; printf 'all: a b\\na b:\\n\\t@exec sha256sum /dev/zero\\n' >/tmp/Makefile").ok();
    lab.sh("node1", "echo 'grid = list(range(2000000))\nwhile True: sum(grid)' >/tmp/solve.py").ok();
    start(&lab, "root", "node2", "nightly", "sleep 3600");
    start(&lab, "root", "node3", "index", "md5sum /dev/zero");
    let mut chip = String::new();
    for (job, command) in [
        ("build", "make -j2"),
        ("squeeze", "sh -c 'while xz -3 -c reads.txt; do :; done'"),
        ("mesh-16", "python3 solve.py --cells 16"),
        ("mesh-32", "python3 solve.py --cells 32"),
        ("mesh-64", "python3 solve.py --cells 64"),
    ] {
        chip = start(&lab, "root", "node1", job, command);
        std::thread::sleep(Duration::from_secs(8));
    }
    browser.window(1280, 900, "light");
    browser.open(lab.sh("node1", "mosctl web").ok().trim());
    browser.click(&chip, 1);
    browser.until("document.querySelector('#candidates li')");
    for (name, width, height, colours) in
        [("light", 1280, 1000, "light"), ("page", 1280, 1320, "dark"), ("phone", 390, 2200, "dark")]
    {
        browser.window(width, height, colours);
        std::thread::sleep(Duration::from_secs(2));
        browser.screenshot(name);
    }
}
