//! The queue's database: `schema.sql` has its tables, and `records` what their JSON holds.
//!
//! | file | what |
//! |---|---|
//! | this one | the one writer, and its transactions |
//! | `writing`, `reading`, `history` | changes, jobs, and what has ended |
//! | `upgrade`, `backup` | earlier formats, and the files of `mosq backup` |
//! | `seal` | encryption and signatures |
//! | `sql`, `postgres` | the two kinds of databases |

mod backup;
mod history;
mod postgres;
mod reading;
pub mod records;
mod seal;
mod sql;
#[cfg(test)]
mod tests;
mod upgrade;
mod writing;

pub use history::{History, Reservation, chosen_indices, is_chosen};
pub use postgres::Lock;
pub use reading::Stored;
pub use seal::Seal;
pub use sql::Location;
pub use writing::Batch;

use anyhow::{Result, bail, ensure};
use records::{Environment, Meta};
use serde::Serialize;
use serde::de::DeserializeOwned;
use sql::Value::{Number, Text};
use sql::{Row, Sql};
use std::collections::HashMap;
use std::fmt::{Display, Write};
use std::sync::Weak;

const FORMAT: u32 = 4;
/// The end of what has not ended.
const NEVER: i64 = i64::MAX;
const HOUR_MS: u64 = 3_600_000;
/// The most rows that are read at a time.
const PAGE: usize = 1000;
/// Begins a column of plain text that is written as JSON. No name has this character.
const ESCAPED: char = '\u{1}';

/// A database with its key.
#[derive(Clone)]
pub struct Database {
    pub location: Location,
    pub seal: Seal,
}

/// A connection to the database. It blocks.
pub struct Store {
    sql: Sql,
    seal: Seal,
    /// The environments that were read, by the names of their rows.
    environments: HashMap<String, Weak<Environment>>,
    /// For the writer, the queue's state as it is on disk, and the text of its row.
    meta: Meta,
    meta_row: String,
    is_deposed: bool,
}

/// JSON in ASCII, which a database of any encoding can hold.
fn json(value: &impl Serialize) -> Result<String> {
    let text = serde_json::to_string(value)?;
    if text.is_ascii() {
        return Ok(text);
    }
    let mut ascii = String::with_capacity(2 * text.len());
    for unit in text.encode_utf16() {
        match u8::try_from(unit) {
            Ok(byte @ ..0x80) => ascii.push(byte.into()),
            _ => write!(ascii, "\\u{unit:04x}")?,
        }
    }
    Ok(ascii)
}

/// A name as a column has it, in ASCII.
fn to_column(name: &str) -> Result<String> {
    Ok(if name.is_ascii() { name.into() } else { format!("{ESCAPED}{}", json(&name)?) })
}

fn from_column(text: &str) -> String {
    text.strip_prefix(ESCAPED).and_then(|json| serde_json::from_str(json).ok()).unwrap_or_else(|| text.into())
}

/// Logs the damage of a record, which must not stop the others from being used.
fn sound<T>(what: impl Display, read: Result<T>) -> Option<T> {
    read.inspect_err(|error| tracing::error!(%what, %error, "a record of the queue's database is damaged"))
        .ok()
}

/// Reads the first text of a row.
fn parse<T: DeserializeOwned>(what: impl Display, row: &Row) -> Option<T> {
    sound(what, serde_json::from_str(row.texts.first().map_or("", String::as_str)).map_err(Into::into))
}

fn number(number: u64) -> sql::Value<'static> {
    Number(number.try_into().unwrap_or(NEVER))
}

impl Store {
    /// Connects, to read.
    pub fn open(database: &Database) -> Result<Store> {
        Ok(Store {
            sql: Sql::open(&database.location)?,
            seal: database.seal.clone(),
            environments: HashMap::new(),
            meta: Meta::default(),
            meta_row: String::new(),
            is_deposed: false,
        })
    }

    /// The queue's state, and the text of its row. If that is missing or damaged, the nodes' marks make up for it.
    fn read_meta(&mut self) -> Result<(Meta, String)> {
        let row = self.sql.query("SELECT body FROM meta WHERE name = 'queue'", &[])?.pop();
        let meta = row.as_ref().and_then(|row| parse("the queue", row));
        Ok((
            meta.unwrap_or(Meta { format: FORMAT, ..Meta::default() }),
            row.map(|mut row| row.texts.swap_remove(0)).unwrap_or_default(),
        ))
    }

    /// Becomes the writer, and begins an epoch. No earlier writer can commit after that. `may_be_unsealed`: it is credible that the
    /// database has a format without signatures.
    pub fn lead(&mut self, may_be_unsealed: bool, now_ms: u64) -> Result<Meta> {
        let mut was_unsealed = false;
        (self.meta, self.meta_row) = self.transaction(|store| {
            store.sql.run(include_str!("schema.sql"))?;
            // This waits for a commit of the last writer that is under way.
            store.sql.run("INSERT INTO meta VALUES ('queue', '{\"format\":4}') ON CONFLICT (name) DO UPDATE SET body = meta.body")?;
            let (mut meta, _) = store.read_meta()?;
            ensure!(meta.format <= FORMAT, "the database has format {}, and this version knows {FORMAT}", meta.format);
            was_unsealed = meta.format < FORMAT;
            ensure!(
                may_be_unsealed || !was_unsealed,
                "the database has gone back to a format without signatures, so its jobs may be forged. If you have put an old \
                 dump back, remove `launcher/mark.json` from this node's state folder"
            );
            if was_unsealed {
                store.upgrade(meta.format)?;
                meta.sealed_ms = now_ms;
            }
            let highest = "SELECT COALESCE(MAX(id), 0) FROM jobs UNION ALL SELECT COALESCE(MAX(number), 0) FROM tasks";
            for row in store.sql.query(highest, &[])? {
                meta.numbers_below = meta.numbers_below.max(row.numbers.first().map_or(0, |used| *used as u64 + 1));
            }
            let meta = Meta { format: FORMAT, epoch: meta.epoch + 1, ..meta };
            let row = json(&meta)?;
            store.sql.query("UPDATE meta SET body = $1 WHERE name = 'queue'", &[Text(&row)])?;
            Ok((meta, row))
        })?;
        if was_unsealed && let Err(error) = self.sql.wipe_deleted() {
            tracing::warn!(%error, "the database's files may keep variables in clear until it is vacuumed");
        }
        Ok(self.meta.clone())
    }

    /// Whether this may no longer be the only writer, or cannot tell whether its last commit has happened.
    pub fn is_lost(&self) -> bool {
        self.is_deposed || self.sql.is_broken()
    }

    /// Whether the database answers.
    pub fn answers(&mut self) -> bool {
        self.sql.query("SELECT name FROM meta WHERE name = ''", &[]).is_ok()
    }

    fn transaction<T>(&mut self, change: impl FnOnce(&mut Store) -> Result<T>) -> Result<T> {
        let committed = self
            .sql
            .begin()
            .and_then(|()| change(self))
            .and_then(|result| self.sql.run("COMMIT").map(|()| result));
        // Some errors have ended the transaction already.
        committed.inspect_err(|_| drop(self.sql.run("ROLLBACK")))
    }

    /// Makes a change, and gives the queue a new state if there is one. It fails if the state is not the one that this writer has left.
    fn in_transaction<T>(
        &mut self,
        meta: Option<&Meta>,
        change: impl FnOnce(&mut Store) -> Result<T>,
    ) -> Result<T> {
        let row = meta.map_or_else(|| Ok(self.meta_row.clone()), json)?;
        let result = self.transaction(|store| {
            let statement = "UPDATE meta SET body = $1 WHERE name = 'queue' AND body = $2 RETURNING name";
            if store.sql.query(statement, &[Text(&row), Text(&store.meta_row)])?.is_empty() {
                store.is_deposed = true;
                bail!("another server has taken the database, or it was replaced");
            }
            change(store)
        })?;
        if let Some(meta) = meta {
            self.meta.clone_from(meta);
            self.meta_row = row;
        }
        Ok(result)
    }
}
