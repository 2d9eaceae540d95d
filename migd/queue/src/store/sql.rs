//! SQLite and PostgreSQL behind one interface. Statements number their parameters `$1`, `$2`, … in the order of their first use.

use super::postgres;
use anyhow::Result;
use rusqlite::types::{Assign, ValueRef};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

/// Where the database is.
#[derive(Clone)]
pub enum Location {
    File(PathBuf),
    Postgres(String),
}

/// A parameter: `BIGINT` or `TEXT`.
#[derive(Debug, Clone, Copy)]
pub enum Value<'a> {
    Number(i64),
    Text(&'a str),
}

/// A row of a result: its numbers and its texts, each in the order of their columns.
#[derive(Debug, Default)]
pub struct Row {
    pub numbers: Vec<i64>,
    pub texts: Vec<String>,
}

/// A connection.
pub enum Sql {
    Sqlite(rusqlite::Connection),
    Postgres(Box<postgres::Connection>),
}

impl rusqlite::ToSql for Value<'_> {
    fn to_sql(&self, parameter: Assign) -> rusqlite::Result<()> {
        match *self {
            Value::Number(number) => parameter.assign_int(number),
            Value::Text(text) => rusqlite::ToSql::to_sql(text, parameter),
        }
    }
}

impl Sql {
    /// Connects. A commit returns when it is on disk.
    pub fn open(location: &Location) -> Result<Sql> {
        match location {
            Location::File(path) => {
                // SQLite gives its further files the mode of this one.
                if !path.exists() {
                    std::fs::File::options().append(true).create(true).mode(0o600).open(path)?;
                }
                let connection = rusqlite::Connection::open(path)?;
                connection.execute_batch("PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL")?;
                Ok(Sql::Sqlite(connection))
            }
            Location::Postgres(url) => Ok(Sql::Postgres(Box::new(postgres::Connection::open(url)?))),
        }
    }

    /// Begins a transaction that writes.
    pub fn begin(&mut self) -> Result<()> {
        self.run(if let Sql::Sqlite(_) = self { "BEGIN IMMEDIATE" } else { postgres::BEGIN })
    }

    /// Begins a transaction that reads the database as it is at one moment.
    pub fn begin_snapshot(&mut self) -> Result<()> {
        self.run(if let Sql::Sqlite(_) = self {
            "BEGIN"
        } else {
            "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY"
        })
    }

    /// Rewrites the files of the tables with secrets, so that they keep nothing of deleted rows.
    pub fn wipe_deleted(&mut self) -> Result<()> {
        self.run(match self {
            Sql::Sqlite(_) => "VACUUM; PRAGMA wal_checkpoint(TRUNCATE)",
            Sql::Postgres(_) => "VACUUM FULL environments, launches, services",
        })
    }

    /// Runs statements without parameters.
    pub fn run(&mut self, statements: &str) -> Result<()> {
        match self {
            Sql::Sqlite(connection) => connection.execute_batch(statements)?,
            Sql::Postgres(connection) => connection.run(statements)?,
        }
        Ok(())
    }

    /// Runs one statement, whose text is among a few.
    pub fn query(&mut self, statement: &str, values: &[Value<'_>]) -> Result<Vec<Row>> {
        match self {
            Sql::Sqlite(connection) => {
                let mut statement = connection.prepare_cached(statement)?;
                let columns = statement.column_count();
                let rows = statement.query(rusqlite::params_from_iter(values))?.and_then(|found| {
                    let mut row = Row::default();
                    for column in 0..columns {
                        match found.get_ref(column)? {
                            ValueRef::Integer(number) => row.numbers.push(number),
                            // Damage shows when the record is parsed.
                            other => row
                                .texts
                                .push(String::from_utf8_lossy(other.as_bytes().unwrap_or_default()).into()),
                        }
                    }
                    Ok(row)
                });
                rows.collect()
            }
            Sql::Postgres(connection) => connection.query(statement, values),
        }
    }

    /// Whether the connection can no longer be used, and its last statement may or may not have taken effect.
    pub fn is_broken(&self) -> bool {
        matches!(self, Sql::Postgres(connection) if connection.is_broken())
    }
}
