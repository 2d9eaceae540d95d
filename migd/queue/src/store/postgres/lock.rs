//! The lock that makes one node the queue's server.
//!
//! It belongs to a transaction that stays open, on a connection of its own. So it works behind a pooler too, which lends its sessions
//! for one transaction at a time. PostgreSQL ends the transaction when its node has been silent for 10 s.

use super::{connect, in_time};
use anyhow::Result;
use std::time::Duration;
use tokio_postgres::{Client, SimpleQueryMessage};

/// The key of the server's lock is "mosq" in ASCII. The next one is shared by the nodes that miss the server.
const SERVER: u32 = 0x6d6f_7371;
const MISSED: u32 = SERVER + 1;
/// How often the holder shows that it lives.
const RENEW_EVERY: Duration = Duration::from_secs(2);

/// A connection that asks for the lock, or has it.
pub struct Lock {
    client: Client,
    is_in_transaction: bool,
}

impl Lock {
    pub async fn connect(url: &str) -> Result<Lock> {
        Ok(Lock { client: connect(url).await?, is_in_transaction: false })
    }

    /// Runs statements, of which the last is a question of yes or no.
    async fn ask(&self, statements: &str) -> Result<bool> {
        let answers = in_time(self.client.simple_query(statements)).await?;
        let is_yes = |answer: &SimpleQueryMessage| matches!(answer, SimpleQueryMessage::Row(row) if row.get(0) == Some("t"));
        Ok(answers.iter().any(is_yes))
    }

    /// Returns whether this connection has the lock now. `misses_server`: this node is with the majority, and the holder is not.
    pub async fn try_take(&mut self, misses_server: bool) -> Result<bool> {
        let end = if std::mem::replace(&mut self.is_in_transaction, true) { "ROLLBACK;" } else { "" };
        let take = format!(
            "{end} BEGIN ISOLATION LEVEL READ COMMITTED; SET LOCAL idle_in_transaction_session_timeout = '10s'; \
             SELECT pg_try_advisory_xact_lock({SERVER})"
        );
        if self.ask(&take).await? {
            return Ok(true);
        }
        self.is_in_transaction = misses_server;
        let miss = format!("SELECT pg_try_advisory_xact_lock_shared({MISSED})");
        self.ask(if misses_server { &miss } else { "ROLLBACK" }).await.map(|_| false)
    }

    /// Keeps the lock. Returns when this node `is_isolated` and another one wants to serve. An error: the lock may be lost.
    pub async fn keep(self, is_isolated: impl Fn() -> bool) -> Result<()> {
        let is_missed = format!(
            "SELECT EXISTS (SELECT FROM pg_locks JOIN pg_database ON database = oid \
             WHERE locktype = 'advisory' AND objid = {MISSED} AND datname = current_database())"
        );
        while !self.ask(if is_isolated() { &is_missed } else { "SELECT false" }).await? {
            tokio::time::sleep(RENEW_EVERY).await;
        }
        Ok(())
    }
}
