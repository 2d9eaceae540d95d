-- Format 4 of the queue's database, for SQLite and PostgreSQL alike. Times are Unix time in ms.
-- `ended_ms` is the largest BIGINT while something has not ended. Each `record` and `body` is JSON in ASCII.
-- From format 4 on, those of `jobs` are signed, and those of `launches`, `environments` and `services` are encrypted (`seal.rs`).
CREATE TABLE IF NOT EXISTS meta (name TEXT PRIMARY KEY, body TEXT NOT NULL);

CREATE TABLE IF NOT EXISTS jobs (id BIGINT PRIMARY KEY, uid BIGINT NOT NULL, ended_ms BIGINT NOT NULL, record TEXT NOT NULL);
CREATE INDEX IF NOT EXISTS jobs_by_end ON jobs (ended_ms, uid, id);

-- Scripts and environments, which lists never read. Jobs with the same environment share one row.
CREATE TABLE IF NOT EXISTS launches (job BIGINT PRIMARY KEY, environment TEXT NOT NULL, body TEXT NOT NULL);
CREATE TABLE IF NOT EXISTS environments (hash TEXT PRIMARY KEY, body TEXT NOT NULL);

-- A task has a row from its first start on.
CREATE TABLE IF NOT EXISTS tasks (
    job BIGINT NOT NULL, idx BIGINT NOT NULL, number BIGINT NOT NULL, ended_ms BIGINT NOT NULL, record TEXT NOT NULL,
    PRIMARY KEY (job, idx)
);
CREATE INDEX IF NOT EXISTS tasks_by_number ON tasks (number);

-- Each service with its routes. Its copies are jobs. Format 1 lacks this table.
CREATE TABLE IF NOT EXISTS services (name TEXT PRIMARY KEY, record TEXT NOT NULL);

-- Sums of all runs, by the hour of their end. Formats 1 and 2 lack the columns for GPUs.
CREATE TABLE IF NOT EXISTS usage (
    hour_ms BIGINT NOT NULL, uid BIGINT NOT NULL, user_name TEXT NOT NULL, account TEXT NOT NULL,
    tasks BIGINT NOT NULL, reserved_cpu_ms BIGINT NOT NULL, cpu_ms BIGINT NOT NULL, peak_bytes BIGINT NOT NULL,
    reserved_gpu_ms BIGINT NOT NULL, gpu_busy_ms BIGINT NOT NULL, gpu_peak_bytes BIGINT NOT NULL,
    PRIMARY KEY (hour_ms, uid, user_name, account)
);
