//! The servers that hold the keys of a Redis store: a single one, or all primaries of a cluster.

use std::cell::RefCell;
use std::time::Duration;

use anyhow::anyhow;
use bytes::Bytes;
use kvd_client::RedisReply;
use kvd_rest::copies::MIRROR_KEY;
use kvd_types::{SLOTS, slot};

use super::address::Address;
use super::cluster::{self, Member, Redirection};
use super::connection::is_refusal;
use super::info::Info;
use super::node::Node;
use crate::exit::{Exit, Failure};
use crate::run::mirror::Stopped;

/// The number of redirections after which a command fails, and the pause before each but the first.
const REDIRECTIONS_MAX: usize = 50;
const REDIRECTION_PAUSE: Duration = Duration::from_millis(5);

const CHECK_CLUSTER: &str =
    "name a node that is still in the cluster, and repeat the command once `redis-cli --cluster check` finds no error";

/// A command for one key.
pub(super) struct Request {
    pub(super) arguments: Vec<Bytes>,
    pub(super) slot: u16,
}

impl Request {
    /// Builds a command whose key follows the words of its name.
    pub(super) fn new(name: &'static str, key: &[u8], options: &[&[u8]]) -> Request {
        let words = name.split(' ').map(Bytes::from);
        let rest = [key].into_iter().chain(options.iter().copied()).map(Bytes::copy_from_slice);
        Request { arguments: words.chain(rest).collect(), slot: slot(key) }
    }
}

/// The optional commands that a store offers.
#[derive(Clone, Copy, Default)]
pub(super) struct Features {
    /// Whether the store offers DUMP, and uses only known encodings.
    pub(super) has_dump: bool,
    pub(super) has_memory_usage: bool,
    /// Redis 6 reports only the remaining time of a key.
    pub(super) has_absolute_expiry: bool,
    pub(super) has_field_expiry: bool,
}

pub(in crate::run::mirror) struct Primaries {
    pub(super) address: Address,
    pub(super) nodes: Vec<Node>,
    /// The members at the time of connecting, if the store is a cluster. The primaries are in the order of `nodes`.
    pub(super) members: Vec<Member>,
    /// The index of the node that owns each slot of a cluster.
    owners: RefCell<Vec<usize>>,
    pub(super) features: Features,
}

impl Primaries {
    pub(in crate::run::mirror) async fn open(address: &Address) -> Result<Primaries, Stopped> {
        let seed = open_seed(address).await?;
        if [seed.info.text("redis_mode"), seed.info.text("server_mode")].contains(&"sentinel") {
            let advice =
                format!("use the primary in {}; `SENTINEL GET-MASTER-ADDR-BY-NAME` names it", address.role.flag());
            return Err(Stopped::conflict(&format!("{} is a Sentinel", address.role), &advice));
        }

        let mut primaries = Primaries {
            address: address.clone(),
            nodes: Vec::new(),
            members: Vec::new(),
            owners: RefCell::default(),
            features: Features::default(),
        };

        if seed.info.text("cluster_enabled") == "1" {
            primaries.open_cluster(&seed).await?;
        } else {
            primaries.nodes.push(seed);
        }
        primaries.features = primaries.try_features().await?;
        Ok(primaries)
    }

    async fn open_cluster(&mut self, seed: &Node) -> Result<(), Stopped> {
        self.members = cluster::members(seed).await?;
        self.address.remember_members(self.members.iter().map(|member| self.endpoint(member)).collect());

        let mut owners = vec![None; SLOTS.into()];
        for (index, member) in self.primary_members().enumerate() {
            for slot in member.slots.iter().cloned().flatten() {
                owners[usize::from(slot)] = Some(index);
            }
        }
        let owners = owners.into_iter().collect::<Option<_>>();
        self.owners.replace(owners.ok_or_else(|| self.unsettled("has slots without a working primary"))?);

        let endpoints: Vec<_> = self.primary_members().map(|member| self.endpoint(member)).collect();
        for (host, port) in endpoints {
            let node = Node::open(&self.address.at(&host, port)).await.map_err(|stopped| match stopped {
                Stopped::Temporarily(failure) => Stopped::Temporarily(failure.hint(CHECK_CLUSTER)),
                stopped => stopped,
            })?;
            self.nodes.push(node);
        }
        Ok(())
    }

    /// A certificate usually lists the host name instead of the IP address.
    fn endpoint(&self, member: &Member) -> (String, u16) {
        (member.hostname.as_ref().unwrap_or(&member.ip).clone(), member.port)
    }

    async fn try_features(&self) -> Result<Features, Stopped> {
        let key = MIRROR_KEY.as_bytes();
        let replies =
            self.run(0, &["DUMP", "MEMORY USAGE", "PEXPIRETIME"].map(|name| Request::new(name, key, &[]))).await?;
        let has_dump = !is_refusal(&replies[0]) && !self.has_hash_templates();

        // Without DUMP, no other command reads the expiry of a field, so a missing permission must fail later.
        let mut has_field_expiry = false;
        if !has_dump {
            let reply =
                self.run(0, &[Request::new("HPEXPIRETIME", key, &[b"FIELDS", b"1", b"field"])]).await?.remove(0);
            has_field_expiry = !matches!(reply, RedisReply::Error(message) if message.starts_with("ERR"));
        }

        let has_memory_usage = !is_refusal(&replies[1]);
        Ok(Features { has_dump, has_memory_usage, has_absolute_expiry: !is_refusal(&replies[2]), has_field_expiry })
    }

    pub(super) fn is_cluster(&self) -> bool {
        !self.members.is_empty()
    }

    pub(super) fn has_hash_templates(&self) -> bool {
        self.nodes.iter().any(|node| node.info.has_hash_templates())
    }

    /// Returns the cluster's entry for each node.
    pub(super) fn primary_members(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.is_primary)
    }

    /// Runs each command on the primary of its key, and returns the replies, which can be errors.
    pub(super) async fn run(&self, db: u8, requests: &[Request]) -> Result<Vec<RedisReply>, Stopped> {
        if !self.is_cluster() {
            let commands: Vec<_> = requests.iter().map(|request| &request.arguments[..]).collect();
            return self.nodes[0].pipeline(Some(db), &commands).await;
        }

        // A route has the index of a node, the index of a request, and whether ASKING must precede the request.
        let owner = |request: &Request| self.owners.borrow()[usize::from(request.slot)];
        let mut routes: Vec<_> = requests.iter().enumerate().map(|(at, request)| (owner(request), at, false)).collect();
        let mut replies = vec![RedisReply::Null; requests.len()];

        for redirections in 0..REDIRECTIONS_MAX {
            if redirections > 1 {
                tokio::time::sleep(REDIRECTION_PAUSE).await;
            }

            let mut current = std::mem::take(&mut routes);
            current.sort_unstable();
            for group in current.chunk_by(|first, second| first.0 == second.0) {
                for (&(node, at, _), reply) in group.iter().zip(self.run_on_node(db, requests, group).await?) {
                    let Some(redirection) = Redirection::parse(&reply) else {
                        replies[at] = reply;
                        continue;
                    };

                    let next = self.node_at(&redirection, node)?;
                    if !redirection.is_temporary {
                        self.owners.borrow_mut()[usize::from(requests[at].slot)] = next;
                    }
                    routes.push((next, at, redirection.is_temporary));
                }
            }
            if routes.is_empty() {
                return Ok(replies);
            }
        }
        Err(self.unsettled("does not agree on the owner of a slot"))
    }

    async fn run_on_node(
        &self,
        db: u8,
        requests: &[Request],
        routes: &[(usize, usize, bool)],
    ) -> Result<Vec<RedisReply>, Stopped> {
        let asking = [Bytes::from("ASKING")];
        let mut commands = Vec::new();
        for (_, at, is_asking) in routes {
            commands.extend(is_asking.then_some(&asking[..]));
            commands.push(&requests[*at].arguments[..]);
        }

        // If ASKING fails, its request is redirected again.
        let mut replies = self.nodes[routes[0].0].pipeline(Some(db), &commands).await?.into_iter();
        Ok(routes.iter().filter_map(|(_, _, is_asking)| replies.nth(usize::from(*is_asking))).collect())
    }

    /// Returns the index of the node that the node `sender` has redirected to.
    fn node_at(&self, redirection: &Redirection<'_>, sender: usize) -> Result<usize, Stopped> {
        let host = if redirection.host.is_empty() { &self.nodes[sender].address.host } else { redirection.host };
        let is_named = |member: &Member| {
            member.port == redirection.port && (member.ip == host || member.hostname.as_deref() == Some(host))
        };
        self.primary_members().position(is_named).ok_or_else(|| self.unsettled("has a new primary"))
    }

    /// Reads the replication section of each node's INFO. Fails if a node is no longer a primary.
    pub(super) async fn read_replication(&self) -> Result<Vec<Info>, Stopped> {
        let mut sections = Vec::new();
        for node in &self.nodes {
            let section = node.read_info("replication").await?;
            self.require_primary(&section)?;
            sections.push(section);
        }
        Ok(sections)
    }

    pub(super) fn require_primary(&self, info: &Info) -> Result<(), Stopped> {
        if info.text("role") != "slave" {
            return Ok(());
        }
        if self.is_cluster() {
            return Err(self.unsettled("has a new primary"));
        }

        let role = self.address.role;
        let advice =
            format!("use its primary, {}:{}, in {}", info.text("master_host"), info.text("master_port"), role.flag());
        Err(Stopped::conflict(&format!("{role} is a replica"), &advice))
    }

    /// Returns each node's own entry in the cluster. Fails if a node knows other primaries than these.
    pub(super) async fn read_slots(&self) -> Result<Vec<Member>, Stopped> {
        let mut own_entries = Vec::new();
        for node in self.nodes.iter().filter(|_| self.is_cluster()) {
            let members = cluster::members(node).await?;
            let ids = members.iter().filter(|member| member.is_primary).map(|member| &member.id);
            if !ids.eq(self.primary_members().map(|member| &member.id)) {
                return Err(self.unsettled("has a new primary"));
            }
            own_entries.extend(members.into_iter().find(|member| member.is_myself));
        }
        Ok(own_entries)
    }

    /// Fails if keys may have moved between the nodes since `before` was read, because a scan can miss such keys.
    pub(super) async fn require_unmoved(&self, before: &[Member]) -> Result<(), Stopped> {
        if self.read_slots().await? == before && !before.iter().any(|member| member.has_open_slot) {
            return Ok(());
        }
        Err(self.unsettled("is moving slots"))
    }

    fn unsettled(&self, state: &str) -> Stopped {
        let failure = Failure::new(Exit::NotReachable, anyhow!("the cluster of {} {state}", self.address.role));
        Stopped::Temporarily(failure.hint(CHECK_CLUSTER))
    }
}

/// Connects to `address`, or to another member of its cluster that an earlier connection has found.
async fn open_seed(address: &Address) -> Result<Node, Stopped> {
    let failure = match Node::open(address).await {
        Err(Stopped::Temporarily(failure)) => failure,
        opened => return opened,
    };

    for member in address.known_members() {
        if let Ok(node) = Node::open(&member).await {
            return Ok(node);
        }
    }
    Err(Stopped::Temporarily(failure))
}
