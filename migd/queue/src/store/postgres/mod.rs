//! Connections to PostgreSQL. They keep no state between transactions, so a pooler may lie between, and no call waits for ever.

mod lock;
mod tls;

pub use lock::Lock;

use super::sql::{Row, Value};
use anyhow::{Context, Result, anyhow};
use std::time::Duration;
use tls::Tls;
use tokio::runtime::Runtime;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Config};
use tokio_postgres_rustls::MakeRustlsConnect;

/// How long a connection or a statement may take. A commit that waits for a standby is beyond PostgreSQL's own limit on statements.
const LIMIT: Duration = Duration::from_secs(20);
const TCP_LIMIT: Duration = Duration::from_secs(10);

/// Begins a transaction whose commit returns only when it is on disk, whatever the server's default is.
pub const BEGIN: &str = "BEGIN ISOLATION LEVEL READ COMMITTED; SET LOCAL statement_timeout = '15s'; \
    SET LOCAL idle_in_transaction_session_timeout = '10s'; \
    SELECT set_config('synchronous_commit', 'on', true) WHERE current_setting('synchronous_commit') = 'off'";

async fn in_time<T>(call: impl Future<Output = Result<T, tokio_postgres::Error>>) -> Result<T> {
    let ended = tokio::time::timeout(LIMIT, call).await;
    Ok(ended.map_err(|_| anyhow!("PostgreSQL has not answered for {} s", LIMIT.as_secs()))??)
}

/// Connects. A task of the present runtime carries the connection.
async fn connect(url: &str) -> Result<Client> {
    const SETTING: &str = "the setting `queue.database`";
    let (tls, rest) = Tls::split_off(url);
    let mut config: Config = rest.parse().context(SETTING)?;
    config.connect_timeout(TCP_LIMIT).tcp_user_timeout(TCP_LIMIT).keepalives_idle(TCP_LIMIT);
    let connector = MakeRustlsConnect::new(tls.client_config().context(SETTING)?);
    // As in libpq, a connection by a Unix socket has no TLS.
    let is_local = config.get_hostaddrs().is_empty()
        && config.get_hosts().iter().all(|host| matches!(host, tokio_postgres::config::Host::Unix(_)));
    let attempts = tls.attempts().context(SETTING)?;
    let mut first_failure = None;
    for mode in if is_local { &[tokio_postgres::config::SslMode::Disable] } else { attempts } {
        match in_time(config.ssl_mode(*mode).connect(connector.clone())).await {
            Ok((client, connection)) => {
                tokio::spawn(connection);
                return Ok(client);
            }
            Err(error) => {
                let is_of_tls = is_of_tls(&error);
                first_failure.get_or_insert(error);
                if !is_of_tls {
                    break;
                }
            }
        }
    }
    Err(first_failure.unwrap_or_else(|| anyhow!("{SETTING} allows no connection")))
}

/// Whether a connection has failed in its handshake, or because `pg_hba.conf` wants it with TLS or without. After other failures, as
/// while the server starts, a second attempt could succeed in clear for no reason.
fn is_of_tls(error: &anyhow::Error) -> bool {
    let is_of_handshake = |cause: &(dyn std::error::Error + 'static)| {
        let inner = cause.downcast_ref::<std::io::Error>().and_then(std::io::Error::get_ref);
        inner.is_some_and(|inner| inner.is::<rustls::Error>())
    };
    let code = error.downcast_ref::<tokio_postgres::Error>().and_then(tokio_postgres::Error::code);
    code == Some(&tokio_postgres::error::SqlState::INVALID_AUTHORIZATION_SPECIFICATION)
        || error.chain().any(is_of_handshake)
}

/// A connection for a thread that may block.
pub struct Connection {
    client: Client,
    /// Absent only while it is dropped.
    runtime: Option<Runtime>,
    /// A call has failed without a word of the server, so its outcome is unknown.
    is_broken: bool,
}

impl Connection {
    pub fn open(url: &str) -> Result<Connection> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        Ok(Connection { client: runtime.block_on(connect(url))?, runtime: Some(runtime), is_broken: false })
    }

    pub fn is_broken(&self) -> bool {
        self.is_broken || self.client.is_closed()
    }

    fn call<T>(&mut self, call: impl AsyncFnOnce(&Client) -> Result<T, tokio_postgres::Error>) -> Result<T> {
        let runtime =
            self.runtime.as_ref().filter(|_| !self.is_broken).context("the connection is broken")?;
        runtime.block_on(in_time(call(&self.client))).inspect_err(|error| {
            self.is_broken = error.downcast_ref().and_then(tokio_postgres::Error::as_db_error).is_none();
        })
    }

    pub fn run(&mut self, statements: &str) -> Result<()> {
        self.call(async |client| client.batch_execute(statements).await)
    }

    pub fn query(&mut self, statement: &str, values: &[Value<'_>]) -> Result<Vec<Row>> {
        let values = Vec::from_iter(values.iter().map(|value| match value {
            Value::Number(number) => (number as &(dyn ToSql + Sync), Type::INT8),
            Value::Text(text) => (text as _, Type::TEXT),
        }));
        let row = |found: tokio_postgres::Row| {
            let mut row = Row::default();
            for (at, column) in found.columns().iter().enumerate() {
                match *column.type_() {
                    Type::INT8 => row.numbers.push(found.try_get(at)?),
                    _ => row.texts.push(found.try_get(at)?),
                }
            }
            Ok(row)
        };
        self.call(async |client| client.query_typed(statement, &values).await)?.into_iter().map(row).collect()
    }
}

impl Drop for Connection {
    /// A plain drop of a runtime panics within another one.
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
