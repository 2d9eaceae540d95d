//! The queue with its database in PostgreSQL.

use super::{SOON, cluster, play, set_for_all};
use std::path::PathBuf;
use std::process::Command;
use systest::lab::Ran;

/// A server of PostgreSQL's that listens only in its folder, which all nodes see.
pub struct Postgres {
    folder: tempfile::TempDir,
    programs: PathBuf,
}

impl Postgres {
    pub fn start() -> Option<Postgres> {
        let versions =
            std::fs::read_dir("/usr/lib/postgresql").ok()?.flatten().map(|entry| entry.path().join("bin"));
        let programs = versions.filter(|programs| programs.join("initdb").exists()).max()?;
        let postgres = Postgres { folder: tempfile::tempdir_in("/var/tmp").expect("a folder"), programs };
        Ran::of(Command::new("chown").arg("nobody").arg(postgres.folder.path())).ok();
        postgres.run("initdb", &["--no-sync", "--auth=trust", "--username=mosq"]).ok();
        postgres.restart();
        Some(postgres)
    }

    fn run(&self, program: &str, arguments: &[&str]) -> Ran {
        let mut command = Command::new("setpriv");
        command
            .args(["--reuid=nobody", "--regid=nogroup", "--clear-groups"])
            .arg(self.programs.join(program));
        Ran::of(command.args(["-D", "data"]).args(arguments).current_dir(self.folder.path()))
    }

    /// Ends it as a crash would, and starts it.
    pub fn restart(&self) {
        self.run("pg_ctl", &["stop", "-m", "immediate"]);
        let options =
            format!("-c listen_addresses= -c shared_buffers=4MB -k {}", self.folder.path().display());
        self.run("pg_ctl", &["start", "-l", "log", "-o", &options]).ok();
    }

    pub fn setting(&self) -> String {
        format!("queue.database=postgresql:///postgres?user=mosq&host={}", self.folder.path().display())
    }

    fn ask(&self, statement: &str) -> String {
        let mut psql = Command::new(self.programs.join("psql"));
        Ran::of(
            psql.args(["-At", "-U", "mosq", "-d", "postgres", "-c", statement, "-h"]).arg(self.folder.path()),
        )
        .ok()
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        self.run("pg_ctl", &["stop", "-m", "immediate"]);
    }
}

pub const NO_POSTGRES: &str = "needs PostgreSQL: run tests/setup";

#[test]
fn another_node_takes_the_queue_over_with_postgresql() {
    require_labs!();
    let Some(postgres) = Postgres::start() else { return skips::skip_this(NO_POSTGRES) };
    let lab = cluster(&[SOON, &postgres.setting()]);
    let server = lab.sh("node1", "mosq nodes | awk '/serves the queue/ { printf $1 }'").ok();
    let other = if server == "node2" { "node3" } else { "node2" };
    let as_root =
        |situation: &str| lab.sh(other, &format!("bash /srv/situations.sh {situation} </dev/null")).ok();
    let id = as_root(&format!("start_counter /data --on {other}"));
    let next = lab.sh(other, &format!("cd /data; mosq submit --after ok:{} touch next", id.trim())).ok();
    lab.verb("kill", &[&server]).ok();
    as_root(&format!("end_counter /data {} 1", id.trim()));
    lab.sh(other, &format!("mosq wait {} && test -e /data/next", next.trim())).ok();
}

/// `checkpoint/tests/released/make-postgres` has made the sample.
#[test]
fn the_postgresql_database_of_18e70974_is_served() {
    require_labs!();
    let Some(postgres) = Postgres::start() else { return skips::skip_this(NO_POSTGRES) };
    let mut load = Command::new("bash");
    load.args([
        "-o",
        "pipefail",
        "-c",
        r#"zstd -dc "$0" | "$1/psql" -v ON_ERROR_STOP=1 -U mosq -h "$2" postgres"#,
    ]);
    load.arg(systest::build::source().join("checkpoint/tests/released/18e70974/postgres.sql.zst"));
    Ran::of(load.arg(&postgres.programs).arg(postgres.folder.path())).ok();
    let lab = cluster(&[SOON, &postgres.setting()]);
    let states = "for job in 1 2 5 6; do mosq list --json $job | python3 -S /srv/field.py state; done";
    assert_eq!(lab.sh("node1", states).ok(), "failed\ncompleted completed completed\npending\npending\n");
    let outputs = "mosq release 5 >&2 && mosq wait 6 >&2 && cat /data/mosq-5.out /data/mosq-6.out";
    assert_eq!(lab.sh("node1", outputs).ok(), "kept as stored\nit has waited\n");
    lab.until("node2", "curl -sf -m 5 localhost:8080/mosq-6.out");
}

#[test]
fn sums_of_format_2_in_postgresql_get_the_columns_for_gpus() {
    require_labs!();
    let Some(postgres) = Postgres::start() else { return skips::skip_this(NO_POSTGRES) };
    let format_2 = r#"CREATE TABLE meta (name TEXT PRIMARY KEY, body TEXT NOT NULL);
        INSERT INTO meta VALUES ('queue', '{"format":2,"epoch":1,"numbers_below":1001,"nodes":[]}');
        CREATE TABLE usage (
            hour_ms BIGINT NOT NULL, uid BIGINT NOT NULL, user_name TEXT NOT NULL, account TEXT NOT NULL, tasks BIGINT NOT NULL,
            reserved_cpu_ms BIGINT NOT NULL, cpu_ms BIGINT NOT NULL, peak_bytes BIGINT NOT NULL,
            PRIMARY KEY (hour_ms, uid, user_name, account));
        INSERT INTO usage VALUES (1700002800000, 0, 'root', '', 5, 11, 2, 4096)"#;
    postgres.ask(format_2);
    let lab = cluster(&["queue.resources.gpu=1", &postgres.setting()]);
    lab.sh("node1", "cd /data; mosq run --gres gpu:1 sleep 0.1").ok();
    let sum = &lab.json("node1", "mosq usage --since 2020-01-01 --json")[0];
    assert!(sum["tasks"] == 6 && sum["reserved_gpu_ms"].as_u64() >= Some(100), "{sum}");
}

#[test]
fn a_backup_leads_from_sqlite_to_postgresql_while_jobs_run() {
    require_labs!();
    let Some(postgres) = Postgres::start() else { return skips::skip_this(NO_POSTGRES) };
    let (lab, user) = {
        let lab = cluster(&[SOON]);
        let user = lab.user();
        (lab, user)
    };
    let running = play(&lab, &user, "start_counter /data --on node2");
    let submit = |words: &str| {
        lab.sh_as(&user, "node1", &format!("cd /data; SECRET=swordfish mosq submit {words}"))
            .ok()
            .trim()
            .to_string()
    };
    let (ended, held) = (submit("true"), submit("--hold -o secret printenv SECRET"));
    lab.sh("node1", &format!("mosq wait {ended} && mosq backup /data/backup")).ok();
    lab.sh_as(&user, "node1", "mosq backup /data/stolen").fails(3, "root");
    assert_eq!(lab.sh("node1", "stat -c %a /data/backup; test ! -e /data/stolen").ok(), "600\n");

    set_for_all(&lab, &format!("database = '{}'", postgres.setting().split_once('=').expect("a setting").1));
    lab.until("node3", "mosq restore /data/backup");
    assert_eq!(
        lab.until("node3", &format!("mosq list --json {ended} | python3 -S /srv/field.py state")),
        "completed\n"
    );
    assert_eq!(
        lab.sh("node3", &format!("mosq release {held} >&2 && mosq wait {held} >&2 && cat /data/secret")).ok(),
        "swordfish\n"
    );
    play(&lab, &user, &format!("end_counter /data {running} 1"));
    assert!(submit("true").parse::<u64>().ok() > held.parse().ok());
    let mut dump = Command::new(postgres.programs.join("pg_dump"));
    let all = Ran::of(dump.args(["-U", "mosq", "postgres", "-h"]).arg(postgres.folder.path())).ok();
    assert!(all.contains(&user) && !all.contains("swordfish") && !all.contains("printenv SECRET"));
}

#[test]
fn whoever_writes_the_database_runs_no_job_as_another_user() {
    require_labs!();
    let Some(postgres) = Postgres::start() else { return skips::skip_this(NO_POSTGRES) };
    let lab = cluster(&[SOON, &postgres.setting()]);
    let submit = |name| {
        lab.sh_as(&lab.user(), "node1", &format!("cd /data; mosq submit --hold touch {name}"))
            .ok()
            .trim()
            .to_string()
    };
    let (forged, whole) = (submit("forged"), submit("whole"));
    let change = format!(
        r#"UPDATE jobs SET record = regexp_replace(record, '"uid":[0-9]+', '"uid":0') WHERE id = {forged} AND record LIKE '%"uid":%'"#
    );
    assert_eq!(postgres.ask(&change), "UPDATE 1\n");
    postgres.restart();
    lab.until("node1", &format!("mosq why {forged} | grep damaged"));
    lab.sh(
        "node1",
        &format!(
            "mosq release {forged}; mosq release {whole} && mosq wait {whole} && test ! -e /data/forged"
        ),
    )
    .ok();
}

#[test]
fn one_node_serves_the_queue_behind_a_pooler() {
    require_labs!();
    let Some(postgres) = Postgres::start().filter(|_| std::path::Path::new("/usr/sbin/pgbouncer").exists())
    else {
        return skips::skip_this("needs PostgreSQL and PgBouncer: run tests/setup");
    };
    let (lab, folder) = (cluster(&[SOON]), postgres.folder.path().display());
    lab.put("users", "\"mosq\" \"\"\n");
    let pooler = format!(
        "unix_socket_dir = {folder}\nlisten_port = 6432\npool_mode = transaction\nauth_type = trust\nauth_file = /srv/users"
    );
    lab.put("pool.ini", format!("[databases]\npostgres = host={folder}\n[pgbouncer]\n{pooler}\n"));
    let _pooler = lab.start("node1", "exec /usr/sbin/pgbouncer -q -u nobody /srv/pool.ini");
    set_for_all(&lab, &format!("database = 'postgresql:///postgres?user=mosq&host={folder}&port=6432'"));
    for node in ["node1", "node2", "node3"] {
        lab.until(node, "mosq nodes");
        lab.sh(
            node,
            "cd /data; mosq submit --wait -a 1-5 -o /dev/null sh -c 'echo $MOSQ_JOB.$MOSQ_INDEX >>ran'",
        )
        .ok();
    }
    assert_eq!(lab.sh("node1", "wc -l </data/ran").ok(), "15\n");
    let servers = ["node1", "node2", "node3"]
        .map(|node| lab.sh(node, "mosq nodes | awk '/serves the queue/ { print $1 }'").ok());
    assert!(servers.iter().all(|server| *server == servers[0]), "{servers:?}");
}

#[test]
fn the_connection_has_tls_and_checks_the_server_as_sslmode_says() {
    require_labs!();
    let Some(postgres) = Postgres::start() else { return skips::skip_this(NO_POSTGRES) };
    let (lab, programs) = (cluster(&[]), postgres.programs.display());
    let start = format!(
        r#"cd /data; for name in db other; do openssl req -x509 -newkey ec -pkeyopt group:P-256 -nodes -subj /CN=node3 -keyout $name.key -out $name.crt || exit; done
        {programs}/initdb --no-sync --auth=trust --username=mosq -D db && echo 'hostssl all all all trust' >db/pg_hba.conf &&
        exec {programs}/postgres -D db -h '*' -k '' -c shared_buffers=4MB -c ssl=on -c ssl_cert_file=/data/db.crt -c ssl_key_file=/data/db.key"#
    );
    let _server = lab.start_as(&lab.user(), "node3", &start);
    let serve_with = |parameters: &str| {
        let setting = format!("database = 'postgresql://mosq:swordfish@node3/postgres{parameters}'");
        lab.sh("node1", &format!("sed -i '/^database/d; /^\\[queue\\]/a {}' /run/mos/etc/migd.toml; chmod 644 /run/mos/etc/migd.toml", setting.replace('\'', "\""))).ok();
        lab.verb("restart", &["--daemon", "node1"]).ok();
    };
    lab.until("node3", &format!("{programs}/pg_isready -h node3"));
    serve_with("?sslmode=verify-full&sslrootcert=/data/other.crt");
    systest::lab::wait_until("a refusal", || lab.log("node1").contains("certificate"));
    for parameters in ["?sslmode=verify-full&sslrootcert=/data/db.crt", ""] {
        serve_with(parameters);
        lab.until("node1", "cd /data; mosq submit --wait --on node1 true");
    }
    assert_ne!(lab.sh_as(&lab.user(), "node1", "cat /run/mos/etc/migd.toml").status, 0);
    assert!(!lab.log("node1").contains("swordfish"));
}

#[test]
fn a_server_that_is_cut_off_from_the_nodes_leaves_the_queue_to_them_and_standbys_keep_their_connections() {
    require_labs!();
    let Some(postgres) = Postgres::start() else { return skips::skip_this(NO_POSTGRES) };
    let lab = cluster(&[SOON, &postgres.setting()]);
    let server = lab.sh("node1", "mosq nodes | awk '/serves the queue/ { printf $1 }'").ok();
    let other = if server == "node2" { "node3" } else { "node2" };
    let connections = || {
        postgres
            .ask("SELECT sessions FROM pg_stat_database WHERE datname = 'postgres'")
            .trim()
            .parse::<u32>()
            .expect("a count")
    };
    let before = connections();
    std::thread::sleep(std::time::Duration::from_secs(10));
    assert!(connections() - before < 10);
    // It still reaches the database, through the socket in its folder.
    lab.verb("partition", &[&server]).ok();
    lab.until(other, &format!("cd /data; mosq submit --wait --on {other} true"));
}
