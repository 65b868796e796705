//! Adapts kvd's REST client to the common client interface.

use kvd_client::blocking;

use super::{Client, Failure};

impl Client for blocking::Client {
    fn set(&mut self, items: &[(String, String)]) -> Vec<Result<(), Failure>> {
        let set = |(key, value): &(String, String)| blocking::Client::set(self, key, value.clone());
        items.iter().map(set).map(|written| written.map(drop).map_err(Failure::from)).collect()
    }

    fn get(&mut self, key: &str) -> Result<Option<String>, Failure> {
        let found = blocking::Client::get(self, key)?;
        Ok(found.map(|value| String::from_utf8_lossy(&value.bytes).into_owned()))
    }
}
