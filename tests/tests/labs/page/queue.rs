//! The batch queue on the page.

use super::large::MARKUP;
use super::{ADDRESS, lab_with_page, nameless_controls};
use serde_json::{Value, json};

fn row(id: &str) -> String {
    format!("#jobs [data-id='{id}']")
}

fn button(id: &str, action: &str) -> String {
    format!("{} [data-act={action}]:not([hidden])", row(id))
}

#[test]
fn a_user_holds_and_cancels_own_jobs_of_the_queue() {
    let Some((lab, mut browser)) = lab_with_page(2) else { return };
    let user = lab.user();
    let submit = |user: &str, options: &str| {
        let script = format!("cd /tmp; mosq submit --json -o /dev/null {options} sleep 600");
        serde_json::from_str::<Value>(&lab.sh_as(user, "node2", &script).ok()).expect("JSON")["job"]
            .to_string()
    };
    let buttons =
        |id: &str| format!("document.querySelectorAll(\"{} button:not([hidden])\").length", row(id));
    browser.window(1280, 1400, "light");
    browser.open(&format!("http://{ADDRESS}/"));
    assert_eq!(browser.value("document.querySelector('#queue').hidden"), true);

    let roots = submit("root", "--hold");
    let array = submit(&user, &format!("-a 1-9%1 -J '{MARKUP}'"));
    let later = submit(&user, "--begin now+1hour");
    let (first, rest) = (format!("{array}_1"), format!("{array}_[2-9]"));
    browser.until_text(&row(&later), "begin time · should start at");
    browser.until_text("#jobs > :first-child", &format!("{first}{MARKUP}{user}mainrunning"));
    browser.until_text("#queue-sums", "main: 1 running, 10 waiting");
    browser.until_text("#reserved", "CPUs1 / ");
    assert_eq!(
        browser.value(&format!("[{}, document.querySelectorAll('main img').length]", buttons(&later))),
        json!([0, 0])
    );

    browser.open(lab.sh_as(&user, "node1", "mosctl web").ok().trim());
    for (action, reason) in [("hold", "held"), ("release", "begin time")] {
        browser.click(&button(&later, action), 1);
        browser.until_text(&row(&later), reason);
    }
    assert_eq!(browser.value(&buttons(&roots)), 0);
    let cancel = format!(
        "import('./daemon.js').then((daemon) => daemon.changeJob('cancel', '{roots}')).catch(String)"
    );
    assert!(browser.value(&cancel).to_string().contains("it is a job of root"));
    assert_eq!(nameless_controls(&mut browser), Vec::<Value>::new());
    browser.screenshot("queue");

    browser.window(360, 700, "dark");
    browser.click(&button(&rest, "cancel"), 1);
    assert_eq!(
        browser.value("document.documentElement.scrollWidth"),
        360,
        "nothing is wider than the window"
    );
    browser.click("#question[open] #yes", 1);
    browser.until_text("#toast", &format!("Cancelled 8 tasks of job {array}."));
    browser.until("document.querySelector('#jobs').children.length == 3");
    browser.until_text(&row(&first), "running");
    browser.screenshot("queue-phone");

    // The user's newest job is shown, however many others come before it.
    lab.sh("node1", "cd /tmp; for job in $(seq 300); do mosq submit --hold true; done").ok();
    let last = submit(&user, "--hold");
    browser.until_text(&row(&last), "held");
    browser.until_text("#queue-remark", "only the first jobs");

    browser.open(lab.sh("node1", "mosctl web").ok().trim());
    // The new login ends the old one, whose buttons are there until then.
    browser.until(&format!("{} > 0", buttons(&roots)));
    browser.click(&button(&later, "hold"), 1);
    browser.until_text(&row(&later), "held by root");
    assert_eq!(browser.complaints, Vec::<String>::new());
}
