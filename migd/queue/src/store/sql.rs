//! SQLite and PostgreSQL behind one interface. Statements number their parameters `$1`, `$2`, … in the order of their first use.

use anyhow::{Context, Result};
use postgres::types::{ToSql, Type};
use rusqlite::types::{Assign, ValueRef};
use std::collections::HashMap;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

/// Where the database is.
#[derive(Debug, Clone)]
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
    Postgres(Box<postgres::Client>, HashMap<String, postgres::Statement>),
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
            Location::Postgres(url) => {
                let mut config: postgres::Config = url.parse().context("the setting `queue.database`")?;
                let limit = std::time::Duration::from_secs(10);
                let client = config
                    .connect_timeout(limit)
                    .tcp_user_timeout(limit)
                    .keepalives_idle(limit)
                    .connect(postgres::NoTls)?;
                Ok(Sql::Postgres(Box::new(client), HashMap::new()))
            }
        }
    }

    /// Becomes the only writer, for as long as the connection is used every few seconds. Returns whether that has worked.
    pub fn lead(&mut self) -> Result<bool> {
        let Sql::Postgres(client, _) = self else { return Ok(true) };
        client.batch_execute(
            "SET idle_session_timeout = '10s'; SET idle_in_transaction_session_timeout = '10s'",
        )?;
        // The key is "mosq" in ASCII.
        Ok(client.query_one("SELECT pg_try_advisory_lock(1836020593)", &[])?.try_get(0)?)
    }

    /// Runs statements without parameters.
    pub fn run(&mut self, statements: &str) -> Result<()> {
        match self {
            Sql::Sqlite(connection) => connection.execute_batch(statements)?,
            Sql::Postgres(client, _) => client.batch_execute(statements)?,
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
                            other => row.texts.push(other.as_str()?.into()),
                        }
                    }
                    Ok(row)
                });
                rows.collect()
            }
            Sql::Postgres(client, prepared) => {
                if !prepared.contains_key(statement) {
                    prepared.insert(statement.into(), client.prepare(statement)?);
                }
                let values = values.iter().map(|value| match value {
                    Value::Number(number) => number as &(dyn ToSql + Sync),
                    Value::Text(text) => text,
                });
                let rows = client.query(&prepared[statement], &values.collect::<Vec<_>>())?.into_iter().map(
                    |found| {
                        let mut row = Row::default();
                        for (at, column) in found.columns().iter().enumerate() {
                            match *column.type_() {
                                Type::INT8 => row.numbers.push(found.try_get(at)?),
                                _ => row.texts.push(found.try_get(at)?),
                            }
                        }
                        Ok(row)
                    },
                );
                rows.collect()
            }
        }
    }

    /// Whether a failed commit leaves this connection the only writer, and has surely not happened.
    pub fn outlives_errors(&self) -> bool {
        matches!(self, Sql::Sqlite(_))
    }
}
