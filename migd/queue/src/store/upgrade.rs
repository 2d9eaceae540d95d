//! Brings a database of an earlier format to the present one. `schema.sql` only creates missing tables.

use super::records::{Environment, JobRecord, ServiceRecord};
use super::sql::Value::Text;
use super::{Store, number, parse};
use anyhow::Result;
use std::collections::HashMap;

const TO_FORMAT_3: &str = "ALTER TABLE usage ADD COLUMN reserved_gpu_ms BIGINT NOT NULL DEFAULT 0; \
    ALTER TABLE usage ADD COLUMN gpu_busy_ms BIGINT NOT NULL DEFAULT 0; \
    ALTER TABLE usage ADD COLUMN gpu_peak_bytes BIGINT NOT NULL DEFAULT 0";

impl Store {
    /// This runs within a transaction.
    pub(super) fn upgrade(&mut self, format: u32) -> Result<()> {
        if format < 3 {
            self.sql.run(TO_FORMAT_3)?;
        }
        self.seal_all()
    }

    /// Signs and encrypts what the formats before 4 have in clear.
    fn seal_all(&mut self) -> Result<()> {
        let mut hashes = HashMap::new();
        for mut row in self.sql.query("SELECT hash FROM environments", &[])? {
            let name = row.texts.swap_remove(0);
            let body = self
                .sql
                .query("DELETE FROM environments WHERE hash = $1 RETURNING body", &[Text(&name)])?
                .pop();
            if let Some(environment) =
                body.and_then(|row| parse("an environment", &row)).map(Environment::new)
            {
                self.put_environment(&environment)?;
                hashes.insert(name, environment.hash);
            }
        }
        let mut last = 0;
        while let ids @ [.., end] = &self.jobs_after(last)?[..] {
            last = *end;
            ids.iter().try_for_each(|id| self.seal_job(*id, &hashes))?;
        }
        for row in self.sql.query("SELECT record FROM services", &[])? {
            if let Some(service) = parse::<ServiceRecord>("a service", &row) {
                self.put_service(&service.spec.name, Some(&service))?;
            }
        }
        Ok(())
    }

    /// `hashes`: those of the environments, by the old names of their rows.
    fn seal_job(&mut self, id: u64, hashes: &HashMap<String, String>) -> Result<()> {
        let row = self.sql.query("SELECT record FROM jobs WHERE id = $1", &[number(id)])?.pop();
        if let Some(record) = row.and_then(|row| parse::<JobRecord>(format_args!("job {id}"), &row)) {
            self.put_job(&record)?;
        }
        let statement = "SELECT body, environment FROM launches WHERE job = $1";
        if let Some(row) = self.sql.query(statement, &[number(id)])?.pop()
            && let Some(launch) = parse(format_args!("the launch of job {id}"), &row)
        {
            let hash = row.texts.get(1).and_then(|name| hashes.get(name));
            self.put_launch(id, hash.map_or("", String::as_str), &launch)?;
        }
        Ok(())
    }
}
