//! The page acts on what was chosen, and tells what has become of jobs and logins.

use super::browser::{self, Browser};
use super::large::Large;
use super::{ADDRESS, arrives, card, lab_with_page, log_in, start};
use serde_json::json;
use std::time::{Duration, Instant};
use systest::lab::{Lab, wait_for, wait_until};
use web::{LIFETIMES, Lifetimes};

/// A field of each of a user's processes, as `mosps` lists them.
fn of_processes(lab: &Lab, user: &str, field: &str) -> Vec<String> {
    let all = lab.json("node1", "mosps --json");
    let all = all.get("processes").unwrap_or(&all).as_array().expect("a list");
    all.iter().filter(|one| one["user"] == user).map(|one| one[field].to_string().replace('"', "")).collect()
}

#[test]
fn an_action_hits_the_chosen_job_and_no_other() {
    let Some((lab, mut browser)) = lab_with_page(2) else { return };
    let user = lab.user();
    let stubborn = format!("sh -c 'trap \"\" TERM; sleep 601 & sleep 602; : {}'", "long ".repeat(160));
    let theirs = start(&lab, &user, "node1", "build", &stubborn);
    lab.sh("node1", "cd /tmp; mosrun -J build sleep 603 >/dev/null 2>&1 </dev/null &").ok();
    browser.window(1280, 1000, "light");
    log_in(&lab, &mut browser);
    browser.until_text(&theirs, "×3");
    browser.until_text("#rows", "sleep 603");
    let in_view = "((box) => document.elementFromPoint(box.x + 9, box.y + 9)?.dataset.act == 'end')(
        document.querySelector('[data-act=end]').getBoundingClientRect())";

    browser.click(&theirs, 1);
    browser.until(in_view);
    browser.click("[data-act=pin]", 1);
    wait_until("the pins", || of_processes(&lab, &user, "locked") == ["true"; 3]);
    browser.until_text("#route", "pinned");
    browser.drag(&theirs, &card("node2"));
    browser.until_text("#question[open]", "It is pinned to node1");
    browser.click("#question[open] #no", 1);
    for (text, rows) in [("pinned", 3), ("", 4)] {
        browser.value(&format!("filter.value = '{text}'; filter.dispatchEvent(new Event('input'))"));
        browser.until(&format!("document.querySelector('#tree').ariaRowCount == {rows} + 1"));
    }
    assert_eq!(of_processes(&lab, &user, "node"), ["node1"; 3]);

    browser.window(390, 700, "light");
    browser.call("Emulation.setTouchEmulationEnabled", json!({ "enabled": true }));
    browser.touch(&theirs, 0);
    browser.until(in_view);
    browser.touch("#rows > :last-child", 100);
    // The page may still glide, so no place of a button is sure.
    browser.value("document.querySelector('[data-act=pause]').click()");
    wait_until("the stop", || of_processes(&lab, &user, "state") == ["stopped"; 3]);
    assert_eq!(of_processes(&lab, "root", "state"), ["sleeping"]);

    browser.value("document.querySelector('[data-act=end]').click()");
    browser.click("#question[open] #yes", 1);
    browser.until_text("#question[open]", "Kill job build?");
    browser.click("#question[open] #yes", 1);
    browser.until_text("#finished", "build killed (137)");
    lab.sh("node1", "for i in $(seq 40); do mosrun -J short true & done; wait").ok();
    browser.until("document.querySelector('#finished').children.length == 41");
    assert_eq!(of_processes(&lab, "root", "state"), ["sleeping"]);
    assert_eq!(browser.complaints, Vec::<String>::new());
}

#[test]
fn jobs_of_dead_nodes_are_shown_as_lost() {
    let Some((lab, mut browser)) = lab_with_page(3) else { return };
    let at_home = start(&lab, "root", "node2", "homely", "sleep 601");
    let guest = start(&lab, "root", "node2", "guest", "sleep 602");
    let hosted = start(&lab, "root", "node1", "hosted", "sleep 603");
    let bystander = start(&lab, "root", "node1", "bystander", "sleep 604");
    lab.sh("node2", "migrate job:guest node3").ok();
    lab.sh("node1", "migrate job:hosted node2").ok();
    browser.window(1280, 1000, "light");
    log_in(&lab, &mut browser);
    arrives(&mut browser, &guest, "node3");

    lab.verb("kill", &["node2"]).ok();
    browser.until_text(&guest, "guest · ");
    browser.until_text(&hosted, "hosted · ");
    browser.until_text(&at_home, "homely · lost");
    browser.click(&guest, 1);
    browser.until_text("#route", "node2 → node3");
    browser.drag(&bystander, &card("node2"));
    browser.until_text("#toast", "node2 is down");
    lab.verb("restart", &["node2"]).ok();
    browser.until_text("#finished", "homely lost");
    browser.until_text("#finished", "hosted lost");
}

#[test]
fn a_log_out_ends_every_login_of_the_browser() {
    let Some((lab, mut browser)) = lab_with_page(1) else { return };
    let mut tokens = Vec::new();
    for _ in 0..2 {
        let last = tokens.last().cloned().unwrap_or(json!(null));
        log_in(&lab, &mut browser);
        browser.until(&format!("localStorage.getItem('token') !== {last}"));
        tokens.push(browser.value("localStorage.getItem('token')"));
    }
    browser.click("#logout:not([hidden])", 1);
    browser.until_text("#notices", "You are looking only");
    for token in tokens {
        let ask = format!(
            "curl -s -m 180 -o /dev/null -w '%{{http_code}}' --noproxy '*' -H 'Authorization: Bearer '{token} {ADDRESS}/api/stream"
        );
        assert_eq!(lab.sh("node1", &ask).stdout, "401");
    }
}

#[test]
fn links_and_logins_expire() {
    if !browser::is_installed() {
        return;
    }
    let mut browser = Browser::start(None);
    // The browser complains of each refusal, so the waits here do not look at its complaints.
    let shows = |browser: &mut Browser, part: &str, text: &str| {
        browser.value(&format!("document.querySelector('{part}')?.textContent.includes('{text}')")) == true
    };
    let is_logged_out = |browser: &mut Browser| shows(browser, "#notices", "You are looking only");
    let old_link = Large::serve(Lifetimes { link: Duration::ZERO, ..LIFETIMES });
    browser.call("Page.navigate", json!({ "url": old_link.link }));
    wait_until("the link's refusal", || shows(&mut browser, "#toast", "is too old"));
    // A login that is over before the test has seen it shows nothing, so a longer one follows.
    let was_seen = [8, 32, 128].map(Duration::from_secs).into_iter().any(|login| {
        let (site, begun) = (Large::serve(Lifetimes { login, ..LIFETIMES }), Instant::now());
        browser.call("Page.navigate", json!({ "url": site.link }));
        let is_seen = wait_for("the login", || {
            let is_seen = shows(&mut browser, "#user", "root");
            (is_seen || (begun.elapsed() > login && is_logged_out(&mut browser))).then_some(is_seen)
        });
        wait_until("the login's end", || is_logged_out(&mut browser));
        is_seen
    });
    assert!(was_seen);
    assert_eq!(browser.value("localStorage.getItem('token')"), json!(null));
}

#[test]
fn another_address_than_loopback_shows_nothing_before_a_login_over_tls() {
    require_labs!();
    if !browser::is_installed() {
        return;
    }
    let lab = Lab::still(1, &[]);
    let script = r#"cd /srv; openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=node1 -keyout web.key -out web.crt
        printf 'web = "0.0.0.0:7780"\nweb_cert = "/srv/web.crt"\nweb_key = "/srv/web.key"\n'"#;
    lab.put("../etc/migd.toml", lab.sh("node1", script).ok());
    lab.verb("restart", &["--daemon", "node1"]).ok();
    lab.await_up("node1", 1);
    let chip = start(&lab, "root", "node1", "secret", "sleep 600");
    let link = lab.sh("node1", "mosctl web").ok();
    let (page, _) = link.split_once('#').expect("a link");
    assert!(page.starts_with("https://10."), "{page}");
    let mut browser = Browser::start(Some(lab.init("node1")));
    browser.call("Security.setIgnoreCertificateErrors", json!({ "ignore": true }));
    browser.call("Page.navigate", json!({ "url": page }));
    let is_locked =
        "document.body?.classList.contains('locked') && !document.querySelector('.chip[data-key]')";
    wait_until("the locked page", || browser.value(is_locked) == true);
    browser.complaints.clear();
    browser.open(link.trim());
    arrives(&mut browser, &chip, "node1");
}
