//! Which database a client works in. The client chooses it, never a key: a key is only its bytes here.

use kvd_types::{Command, Database, UnknownDatabase};
use kvd_wire::rest::body::NoBatchForm;
use kvd_wire::rest::database::{self, Selection};

use crate::transport::Outgoing;
use crate::{Client, Error, request};

impl Client {
    /// The same client in another database, from 0 to 15. A new client works in database 0.
    ///
    /// ```no_run
    /// # async fn example(client: kvd_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let sessions = client.database(1)?;
    /// sessions.set("greeting", "hello").await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// A transaction that this client begins can use only that database. An import puts all items there.
    ///
    /// The client alone chooses the database. Keys in answers name none, and a method that takes bytes sees only the bytes of a
    /// [`Key`](crate::Key). A set, delete or operation whose key was put into another database is [`Error::NotExpressible`].
    ///
    /// # Errors
    /// No database has this number.
    pub fn database(&self, number: u8) -> Result<Client, UnknownDatabase> {
        Ok(self.selecting(Selection::One(Database::new(number).ok_or(UnknownDatabase)?)))
    }

    /// The same client for backups: [`export`](Client::export) reads all databases at one revision, and
    /// [`import`](Client::import) puts each item into its own. The server refuses other requests about keys.
    #[must_use]
    pub fn all_databases(&self) -> Client {
        self.selecting(Selection::All)
    }

    fn selecting(&self, selection: Selection) -> Client {
        let mut client = self.clone();
        client.selection = Some(selection);
        client
    }

    /// Refuses a key of another database, which a request would take to the client's. Every new key has database 0.
    pub(crate) fn check_database(&self, of_key: Database) -> Result<(), Error> {
        let is_ours = of_key == Database::ZERO || self.selection == Some(Selection::One(of_key));
        if is_ours { Ok(()) } else { Err(NoBatchForm.into()) }
    }

    /// A batch with keys that the caller has made.
    pub(crate) fn batch(&self, command: &Command<'_>) -> Result<Outgoing, Error> {
        database::of_command(command).iter().try_for_each(|database| self.check_database(database))?;
        request::many(command)
    }
}
