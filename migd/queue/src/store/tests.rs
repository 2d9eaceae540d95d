use super::records::{Gap, JobRecord, Program, ServiceRecord, TaskRecord};
use super::*;
use queue_api::services::ServiceSpec;
use queue_api::{Filter, Launch, Restored, Spec, State, Sum, Target};
use std::sync::Arc;
use tempfile::TempDir;

const SECRET: &str = "KEY=swordfish";
const NOW_MS: u64 = 1_800_000_000_000;
const DAY_MS: u64 = 24 * HOUR_MS;

/// A database in a folder of its own, with its writer.
struct Site {
    folder: TempDir,
    database: Database,
    store: Store,
}

impl Site {
    fn new(key: u8, file: Option<&[u8]>) -> Site {
        let folder = tempfile::tempdir_in("/dev/shm").expect("a folder");
        let path = folder.path().join("queue.db");
        if let Some(packed) = file {
            std::fs::write(&path, zstd::decode_all(packed).expect("unpacked")).expect("written");
        }
        let database = Database { location: Location::File(path), seal: Seal::new(&[key; 32]) };
        let mut store = Store::open(&database).expect("opened");
        store.lead(true, NOW_MS).expect("led");
        Site { folder, database, store }
    }

    /// Job 1 is an array of 2500 tasks that has ended, job 2 waits, and there is a service.
    fn filled() -> Site {
        let mut site = Site::new(1, None);
        let program = |variable: &str| {
            let launch =
                Launch { program: queue_api::Program::Command(vec!["true".into()]), ..Launch::default() };
            Arc::new(Program { launch, environment: Arc::new(Environment::new(vec![variable.into()])) })
        };
        let spec = Spec { name: "größe ➜ 𝄞".into(), array: "1-2500".parse().ok(), ..Spec::default() };
        let mut batch = Batch::default();
        batch.meta = Some(Meta { changes: 7, numbers_below: 9000, ..site.store.meta.clone() });
        batch.submitted.push((
            JobRecord { id: 1, spec, ended_ms: Some(NOW_MS), ..JobRecord::default() },
            program("OLD=1"),
        ));
        batch.submitted.push((JobRecord { id: 2, ..JobRecord::default() }, program(SECRET)));
        for index in 1..=2500 {
            let task =
                TaskRecord { state: State::Completed, ended_ms: Some(NOW_MS), ..TaskRecord::default() };
            batch.tasks.insert((1, index), Some(task));
        }
        let spec = ServiceSpec { name: "web".into(), ..ServiceSpec::default() };
        let service = ServiceRecord { spec, launch: program(SECRET).whole(), ..ServiceRecord::default() };
        batch.services.insert("web".into(), Some(service));
        batch.add_usage(NOW_MS, 0, Sum { account: Some("➜".into()), tasks: 2500, ..Sum::default() });
        site.store.commit(&batch).expect("written");
        site
    }

    fn has_in_clear(&self, text: &str) -> bool {
        let files = std::fs::read_dir(self.folder.path()).expect("listed").flatten();
        files
            .flat_map(|file| std::fs::read(file.path()))
            .any(|bytes| String::from_utf8_lossy(&bytes).contains(text))
    }

    fn backup(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        Store::open(&self.database).expect("opened").back_up(&mut bytes).expect("backed up");
        bytes
    }

    fn job(&mut self, id: u64) -> Stored {
        self.store.job(id).expect("read").expect("there")
    }

    fn indices(&mut self, targets: &[&str]) -> Vec<u32> {
        let targets = targets.iter().map(|text| text.parse::<Target>().expect("a target")).collect();
        let mut list = History::new(Filter { targets, ended_since_ms: Some(0), ..Filter::default() });
        let mut all = Vec::new();
        while !list.is_over() {
            all.extend(
                self.store.next_page(&mut list).expect("read").iter().filter_map(queue_api::Entry::index),
            );
        }
        all
    }

    /// Checks that all of [`Site::filled`] is there.
    fn assert_whole(&mut self) {
        let (array, waiting) = (self.job(1), self.job(2));
        assert_eq!((array.record.spec.name.as_str(), array.tasks.len()), ("größe ➜ 𝄞", 2500));
        assert_eq!(waiting.program.whole().environment, [SECRET.into()]);
        assert!(!array.record.is_damaged && !waiting.record.is_damaged);
        assert_eq!(self.store.services().expect("read")[0].launch.environment, [SECRET.into()]);
        let sums = self.store.sums(0, u64::MAX).expect("read");
        assert_eq!(
            Vec::from_iter(sums.iter().map(|sum| (sum.account.as_deref(), sum.tasks))),
            [(Some("➜"), 2500)]
        );
        assert!(self.store.meta.numbers_below >= 9000);
    }
}

#[test]
fn the_files_have_no_variable_in_clear_and_nothing_beyond_ascii() {
    let mut site = Site::filled();
    site.assert_whole();
    assert!(!site.has_in_clear("swordfish") && !site.has_in_clear("➜"));
}

#[test]
fn an_upgrade_leaves_no_variable_in_clear() {
    for sample in [
        &include_bytes!("../../samples/format-1.db.zst")[..],
        include_bytes!("../../samples/format-2.db.zst"),
    ] {
        assert!(String::from_utf8_lossy(&zstd::decode_all(sample).expect("unpacked")).contains("PATH="));
        let mut site = Site::new(1, Some(sample));
        assert!(!site.has_in_clear("PATH="));
        let id = site.store.unfinished().expect("read")[0];
        let job = site.job(id);
        assert!(
            !job.record.is_damaged
                && job.program.whole().environment.iter().any(|one| one.0.starts_with(b"PATH="))
        );
    }
}

#[test]
fn a_forged_job_is_marked_and_a_format_without_signatures_is_refused() {
    for forgery in [
        "UPDATE jobs SET record = replace(record, '\"gid\":0', '\"gid\":1') WHERE id = 2",
        "UPDATE jobs SET record = (SELECT record FROM jobs WHERE id = 1) WHERE id = 2",
        "UPDATE launches SET body = (SELECT body FROM launches WHERE job = 1) WHERE job = 2",
        "UPDATE launches SET environment = (SELECT environment FROM launches WHERE job = 1) WHERE job = 2",
        "UPDATE environments SET body = '[\"LD_PRELOAD=x\"]'",
    ] {
        let mut site = Site::filled();
        site.store.sql.run(forgery).expect("forged");
        assert!(site.job(2).record.is_damaged, "{forgery}");
    }
    let mut site = Site::filled();
    site.store.sql.run("UPDATE meta SET body = '{\"format\":3}'").expect("forged");
    assert!(site.store.lead(false, NOW_MS).is_err());
}

#[test]
fn a_damaged_record_costs_only_its_own_job() {
    let mut site = Site::filled();
    let damage = "UPDATE tasks SET record = x'ff00' WHERE idx = 3; UPDATE jobs SET record = '{' WHERE id = 2; UPDATE meta SET body = '?'";
    site.store.sql.run(damage).expect("damaged");
    assert_eq!(site.store.lead(true, NOW_MS).expect("led").numbers_below, 3);
    assert!(site.store.job(2).expect("read").is_none() && site.job(1).record.may_have_run);
    assert_eq!(site.indices(&[]).len(), 2499);
}

#[test]
fn an_earlier_writer_cannot_commit() {
    let mut site = Site::filled();
    Store::open(&site.database).expect("opened").lead(true, NOW_MS).expect("led");
    assert!(site.store.commit(&Batch::default()).is_err() && site.store.is_lost());
}

#[test]
fn lists_come_in_pages_and_in_order() {
    let mut site = Site::filled();
    assert_eq!(site.indices(&[]), Vec::from_iter(1..=2500));
    assert_eq!(site.indices(&["1_2400", "1_[3,9]", "1_9", "77"]), [3, 9, 2400]);
    assert_eq!(site.indices(&["1_[2-2400:2]"]), Vec::from_iter((2..=2400).step_by(2)));
}

#[test]
fn variables_expire_a_month_after_the_end_of_their_job() {
    let mut site = Site::filled();
    for (days, is_gone) in [(29, false), (31, true)] {
        site.store.expire_variables(NOW_MS + days * DAY_MS).expect("done");
        assert_eq!((site.job(1).record.is_damaged, site.job(2).record.is_damaged), (is_gone, false));
    }
}

#[test]
fn a_backup_is_restored_with_another_key_and_only_once() {
    let (backup, mut other) = (Site::filled().backup(), Site::new(2, None));
    assert_eq!(
        other.store.restore(&backup[..]).expect("restored"),
        Restored { jobs: 2, services: 1, held: 0 }
    );
    assert_eq!(other.store.restore(&backup[..]).expect("restored"), Restored::default());
    other.assert_whole();
}

#[test]
fn the_waiting_jobs_of_an_outdated_backup_are_held() {
    let (backup, mut other) = (Site::filled().backup(), Site::new(1, None));
    let mut batch = Batch::default();
    batch.meta = Some(Meta { gap: Some(Gap { after: 0, until: 8 }), ..other.store.meta.clone() });
    other.store.commit(&batch).expect("written");
    assert_eq!(other.store.restore(&backup[..]).expect("restored").held, 1);
    assert!(other.job(2).record.may_have_run);
}

#[test]
fn a_damaged_or_foreign_backup_changes_nothing() {
    let (backup, mut other) = (Site::filled().backup(), Site::new(1, None));
    for at in (0..backup.len()).step_by(backup.len() / 40).chain([backup.len() - 1]) {
        assert!(other.store.restore(&backup[..at]).is_err(), "cut at {at}");
    }
    let mut batch = Batch::default();
    batch.submitted.push((
        JobRecord { id: 2, submitted_ms: 5, ..JobRecord::default() },
        Arc::new(Program { environment: Arc::new(Environment::new(Vec::new())), ..Program::default() }),
    ));
    other.store.commit(&batch).expect("written");
    assert!(other.store.restore(&backup[..]).is_err_and(|error| error.to_string().contains("another job 2")));
    assert!(other.store.job(1).expect("read").is_none());
}

/// With `WRITE_SAMPLES=FOLDER`, this writes the samples of the present formats.
#[test]
fn the_samples_of_format_4_and_of_backup_1_open_whole() {
    if let Some(folder) = std::env::var_os("WRITE_SAMPLES").map(std::path::PathBuf::from) {
        let mut site = Site::filled();
        std::fs::write(folder.join("backup-1.zst"), site.backup()).expect("written");
        site.store.sql.wipe_deleted().expect("compacted");
        let file = std::fs::read(site.folder.path().join("queue.db")).expect("read");
        std::fs::write(folder.join("format-4.db.zst"), zstd::encode_all(&file[..], 19).expect("packed"))
            .expect("written");
    }
    let sample = |name: &str| {
        std::fs::read(format!("{}/samples/{name}", env!("CARGO_MANIFEST_DIR"))).expect("a sample")
    };
    Site::new(1, Some(&sample("format-4.db.zst"))).assert_whole();
    let mut site = Site::new(2, None);
    site.store.restore(&sample("backup-1.zst")[..]).expect("restored");
    site.assert_whole();
}
