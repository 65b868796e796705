//! Selects the database that a client uses. The database is a property of the client, not of individual keys.

use kvd_rest::body::NoBatchForm;
use kvd_rest::database::{self, Selection};
use kvd_types::{Command, Database, UnknownDatabase};

use crate::exchange::Outgoing;
use crate::{Client, Error, request};

impl Client {
    /// Returns a client that uses database `number`, from 0 to 15. A new client uses database 0.
    ///
    /// ```no_run
    /// # async fn example(client: kvd_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let sessions = client.database(1)?;
    /// sessions.set("greeting", "hello").await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// Transactions that the returned client begins can use only that database, and its imports write all items to that
    /// database.
    ///
    /// Only the client selects the database. Keys in responses carry no database, and methods that take bytes use only
    /// the bytes of a [`Key`](crate::Key). A set, delete or transaction operation whose key belongs to another database
    /// fails with [`Error::NotExpressible`].
    ///
    /// # Errors
    /// Fails if `number` is greater than 15.
    pub fn database(&self, number: u8) -> Result<Client, UnknownDatabase> {
        Ok(self.selecting(Selection::One(Database::new(number).ok_or(UnknownDatabase)?)))
    }

    /// Returns a client for backing up and restoring all databases. Its [`export`](Client::export) reads all databases
    /// at one revision, and its [`import`](Client::import) restores each item to its original database. The server
    /// rejects any other key request from this client.
    #[must_use]
    pub fn all_databases(&self) -> Client {
        self.selecting(Selection::All)
    }

    fn selecting(&self, selection: Selection) -> Client {
        let mut client = self.clone();
        client.selection = Some(selection);
        client
    }

    /// Rejects a key that belongs to another database, because the request would apply it to the client's database.
    /// Database 0 is always accepted, since it is the default for new keys.
    pub(crate) fn check_database(&self, of_key: Database) -> Result<(), Error> {
        let is_ours = of_key == Database::ZERO || self.selection == Some(Selection::One(of_key));
        if is_ours { Ok(()) } else { Err(NoBatchForm.into()) }
    }

    /// Builds a batch request after checking the database of each caller-supplied key.
    pub(crate) fn batch(&self, command: &Command<'_>) -> Result<Outgoing, Error> {
        database::of_command(command).iter().try_for_each(|database| self.check_database(database))?;
        request::many(command)
    }
}
