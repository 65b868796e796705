//! The commands that describe the cluster in Sentinel's terms. The leader is the master, and the other members are Sentinels.
//! There are no replicas, because every member reports the role `master` on its Redis port.

use kvd_resp::encode::Output;
use kvd_resp::error::{self, RespError};
use kvd_resp::parse::Request;
use kvd_store::{Discovery, DiscoveryError, Located};

use crate::resp::REDIS_VERSION;

const UNKNOWN_NAME: &str = "ERR No such master with that name";

/// The fields of a master or a Sentinel, with their values.
type Record = Vec<(&'static str, String)>;

/// The information that one client's reports are made from.
pub(super) struct Reports<'a> {
    /// The master names.
    pub(super) names: &'a [String],
    /// The port that the client connected to.
    pub(super) port: u16,
    /// `None` while the server is starting.
    pub(super) discovery: Option<Discovery<'a>>,
}

impl Reports<'_> {
    /// Executes a SENTINEL command.
    pub(super) async fn sentinel(&self, request: &Request<'_>, output: &mut Output) -> Result<(), RespError> {
        let subcommand = request.from(1).next().ok_or_else(|| error::arity("sentinel"))?;
        let subcommand = error::shown(subcommand).to_ascii_lowercase();
        let name = request.from(2).next().and_then(|name| self.names.iter().find(|known| known.as_bytes() == name));

        match (subcommand.as_str(), request.len(), name) {
            ("get-master-addr-by-name", 3, None) => output.null_array(),
            ("get-master-addr-by-name", 3, Some(_)) => self.write_address(output).await?,
            ("masters", 2, _) => {
                let leader = self.leader().await?;
                output.array(self.names.len());
                for name in self.names {
                    write_record(output, &master_record(self.discovery()?, name, &leader));
                }
            }
            ("master", 3, Some(name)) => {
                let leader = self.leader().await?;
                write_record(output, &master_record(self.discovery()?, name, &leader));
            }
            ("sentinels", 3, Some(_)) => {
                let discovery = self.discovery()?;
                let sentinels = discovery.other_sentinels();
                output.array(sentinels.len());
                for sentinel in &sentinels {
                    write_record(output, &record(discovery, &discovery.run_id(sentinel), sentinel, "sentinel"));
                }
            }
            ("replicas" | "slaves", 3, Some(_)) => output.array(0),
            ("master" | "sentinels" | "replicas" | "slaves", 3, None) => return Err(UNKNOWN_NAME.into()),
            ("get-master-addr-by-name" | "masters" | "master" | "sentinels" | "replicas" | "slaves", ..) => {
                return Err(error::arity(&format!("sentinel|{subcommand}")));
            }
            _ => return Err(unknown_subcommand(&subcommand)),
        }
        Ok(())
    }

    /// Fails with LOADING if this member cannot name a leader at the moment, whereas another member may.
    pub(super) async fn check_leader(&self) -> Result<(), RespError> {
        match self.discovery()?.leader().await {
            // The client learns about a wrong setting when it asks for the address.
            Ok(_) | Err(DiscoveryError::Unreachable) => Ok(()),
            Err(error) => Err(error_reply(&error)),
        }
    }

    /// Executes ROLE.
    pub(super) fn role(&self, output: &mut Output) {
        output.array(2);
        output.bulk(b"sentinel");
        output.array(self.names.len());
        for name in self.names {
            output.bulk(name.as_bytes());
        }
    }

    /// Executes INFO, which has the sections `server` and `sentinel`.
    pub(super) async fn info(&self, sections: &[&[u8]], output: &mut Output) {
        let is_named = |name: &str| sections.iter().any(|section| section.eq_ignore_ascii_case(name.as_bytes()));
        let has_all = sections.is_empty() || ["all", "default", "everything"].into_iter().any(is_named);

        let mut texts = Vec::new();
        if has_all || is_named("server") {
            let kvd_version = env!("CARGO_PKG_VERSION");
            let port = self.port;
            texts.push(format!(
                "# Server\r\nredis_version:{REDIS_VERSION}\r\nkvd_version:{kvd_version}\r\nredis_mode:sentinel\r\n\
                 tcp_port:{port}\r\n"
            ));
        }
        if has_all || is_named("sentinel") {
            texts.push(self.sentinel_section().await);
        }
        output.verbatim(&texts.join("\r\n"));
    }

    /// Writes the leader's address. Without a leader the reply is null, because redis-rb 4 never asks the next Sentinel after an
    /// error.
    async fn write_address(&self, output: &mut Output) -> Result<(), RespError> {
        let leader = match &self.discovery {
            Some(discovery) => discovery.leader().await,
            None => Err(DiscoveryError::NoLeader),
        };

        match leader {
            Ok(Located { host, port, .. }) => {
                output.array(2);
                output.bulk(host.as_bytes());
                output.bulk(port.to_string().as_bytes());
            }
            Err(DiscoveryError::NoLeader) => output.null_array(),
            Err(error) => return Err(error_reply(&error)),
        }
        Ok(())
    }

    async fn sentinel_section(&self) -> String {
        let status = match self.leader().await {
            Ok(Located { host, port, .. }) => format!("status=ok,address={host}:{port}"),
            Err(_) => "status=odown".to_owned(),
        };
        let sentinels = 1 + self.discovery.as_ref().map_or(0, |discovery| discovery.other_sentinels().len());

        let mut text = format!("# Sentinel\r\nsentinel_masters:{}\r\n", self.names.len());
        for (index, name) in self.names.iter().enumerate() {
            text += &format!("master{index}:name={name},{status},slaves=0,sentinels={sentinels}\r\n");
        }
        text
    }

    fn discovery(&self) -> Result<&Discovery<'_>, RespError> {
        self.discovery.as_ref().ok_or(error::LOADING.into())
    }

    async fn leader(&self) -> Result<Located, RespError> {
        self.discovery()?.leader().await.map_err(|error| error_reply(&error))
    }
}

/// Gives a temporary error the code LOADING, because redis-py asks the next Sentinel only after the errors that it treats as
/// connection errors.
fn error_reply(error: &DiscoveryError) -> RespError {
    match error {
        DiscoveryError::NoLeader | DiscoveryError::Unpublished(_) => format!("LOADING {error}").into(),
        DiscoveryError::Unreachable => format!("ERR {error}").into(),
    }
}

fn record(discovery: &Discovery<'_>, name: &str, member: &Located, flags: &str) -> Record {
    vec![
        ("name", name.to_owned()),
        ("ip", member.host.clone()),
        ("port", member.port.to_string()),
        ("runid", discovery.run_id(member)),
        ("flags", flags.to_owned()),
    ]
}

fn master_record(discovery: &Discovery<'_>, name: &str, leader: &Located) -> Record {
    let mut fields = record(discovery, name, leader, "master");
    fields.push(("num-slaves", "0".to_owned()));
    fields.push(("num-other-sentinels", discovery.other_sentinels().len().to_string()));
    fields.push(("quorum", discovery.quorum().to_string()));
    fields
}

fn write_record(output: &mut Output, record: &Record) {
    output.map(record.len());
    for (field, value) in record {
        output.bulk(field.as_bytes());
        output.bulk(value.as_bytes());
    }
}

fn unknown_subcommand(subcommand: &str) -> RespError {
    format!(
        "ERR unknown subcommand '{subcommand}'. Raft decides failovers, so SENTINEL supports only GET-MASTER-ADDR-BY-NAME, \
         MASTER, MASTERS, SENTINELS, REPLICAS and SLAVES"
    )
    .into()
}
