//! Decides who runs a job that any node may take over: two files beside its checkpoints.
//!
//! | file | written by | means |
//! |---|---|---|
//! | `lease` | the job's escort, again and again, with other contents each time | the job has not ended |
//! | `heir` | the node that takes the job over, once | the job runs there |
//!
//! The escort stops its job when it could not write for the lease's time. An heir waits longer than that for a change. Each
//! writes its own file first and reads the other's then, so at least one of them sees the other. No clocks are compared.

use crate::shelf::Shelf;
use anyhow::Result;
use object_store::PutMode;
use std::time::Duration;

/// Renewals in the time of a lease.
pub const RENEWALS: u32 = 5;

/// The lease of one job.
#[derive(Debug, Clone)]
pub struct Lease {
    lease: Shelf,
    heir: Shelf,
    /// How long the job may run after a renewal has begun.
    pub time: Duration,
}

/// The outcome of [`Lease::claim`].
#[derive(Debug, PartialEq, Eq)]
pub enum Claim {
    /// The job has ended, or runs on its heir.
    Over,
    /// The job's home lives, or another node is taking the job over.
    Held,
    /// The job is this node's.
    Won,
}

impl Lease {
    pub fn of(series: &Shelf, time: Duration) -> Lease {
        Lease { lease: series.below("lease"), heir: series.below("heir"), time }
    }

    /// Renews the lease with a number that it has not had before. Returns the node that has taken the job over, if one has.
    pub async fn renew(&self, number: u64) -> Result<Option<String>> {
        self.lease.write(format!("{number}\n").into_bytes()).await?;
        Ok(self.heir.read().await?.map(|name| String::from_utf8_lossy(&name).trim().to_string()))
    }

    /// Ends the lease: there is nothing to take over.
    pub async fn end(&self) -> Result<()> {
        self.lease.remove().await
    }

    /// Takes the job for `node`, if nobody renews its lease.
    pub async fn claim(&self, node: &str) -> Result<Claim> {
        let Some(before) = self.lease.read().await? else { return Ok(Claim::Over) };
        // The escort needs a moment to stop its job, and two clocks differ in their speed.
        tokio::time::sleep(self.time * 3 / 2).await;
        if self.lease.read().await?.as_ref() != Some(&before) {
            return Ok(Claim::Held);
        }
        let name = format!("{node}\n").into_bytes();
        match self.heir.store.put_opts(&self.heir.path, name.clone().into(), PutMode::Create.into()).await {
            // This node may have made the file before, and not have heard of that.
            Err(object_store::Error::AlreadyExists { .. }) if self.heir.read().await? != Some(name) => {
                return Ok(Claim::Held);
            }
            Ok(_) | Err(object_store::Error::AlreadyExists { .. }) => {}
            Err(error) => return Err(error.into()),
        }
        if self.lease.read().await? == Some(before) {
            return Ok(Claim::Won);
        }
        self.give_up().await.map(|()| Claim::Held)
    }

    /// Takes a claim back, so that another node can try.
    pub async fn give_up(&self) -> Result<()> {
        self.heir.remove().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_lease(test: impl AsyncFnOnce(Lease) -> Result<()>) {
        // A store in memory answers at once, so the order of events is the test's.
        let store = std::sync::Arc::new(object_store::memory::InMemory::new());
        let shelf = Shelf { store, path: "job".into(), name: "job".into() };
        crate::run(test(Lease::of(&shelf, Duration::from_millis(20)))).expect("the store works");
    }

    #[test]
    fn one_of_several_nodes_wins_and_the_old_home_hears_of_it() {
        with_lease(async |lease| {
            assert_eq!(lease.claim("a").await?, Claim::Over);
            assert_eq!(lease.renew(1).await?, None);
            let names = ["a", "b", "c", "d"];
            let claims = futures_util::future::try_join_all(names.map(|name| lease.claim(name))).await?;
            let winners: Vec<_> =
                names.iter().zip(claims).filter(|(_, claim)| *claim == Claim::Won).collect();
            assert_eq!(winners.len(), 1);
            assert_eq!(lease.renew(2).await?.as_deref(), Some(*winners[0].0));
            Ok(())
        });
    }

    #[test]
    fn a_lease_that_is_renewed_or_given_up_is_not_lost() {
        with_lease(async |lease| {
            lease.renew(1).await?;
            // The claim stands still after its first look, while the lease is renewed.
            let mut claim = std::pin::pin!(lease.claim("a"));
            assert!(futures_util::FutureExt::now_or_never(&mut claim).is_none());
            assert_eq!(lease.renew(2).await?, None);
            assert_eq!(claim.await?, Claim::Held);
            assert_eq!(lease.claim("a").await?, Claim::Won);
            lease.give_up().await?;
            assert_eq!(lease.claim("b").await?, Claim::Won);
            lease.end().await?;
            assert_eq!(lease.claim("a").await?, Claim::Over);
            Ok(())
        });
    }
}
