//! The servers that hold the keys of a Redis store: a single one, or all primaries of a cluster.

use std::cell::RefCell;
use std::time::Duration;

use anyhow::anyhow;
use bytes::Bytes;
use kvd_client::RedisReply;
use kvd_rest::copies::MIRROR_KEY;
use kvd_types::{SLOTS, slot};

use super::address::{Address, Endpoint};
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
    /// Connects through `address`. If that server has failed or left its cluster, tries the members that were found earlier.
    pub(in crate::run::mirror) async fn open(address: &Address) -> Result<Primaries, Stopped> {
        let mut found = Box::pin(Primaries::discover(address, address)).await;
        if matches!(found, Err(Stopped::Temporarily(_))) {
            for member in address.known_members_except(&[]) {
                if let Ok(primaries) = Box::pin(Primaries::discover(address, &member)).await {
                    found = Ok(primaries);
                    break;
                }
            }
        }

        let mut primaries = found?;
        let mut nodes = Vec::new();
        for member in primaries.primary_members() {
            nodes.push(Box::pin(primaries.open_member(member)).await?);
        }
        primaries.nodes.extend(nodes);
        primaries.features = primaries.try_features().await?;
        Ok(primaries)
    }

    /// Asks the server at `seed` for the layout of the store. The result has no nodes yet if the store is a cluster.
    async fn discover(address: &Address, seed: &Address) -> Result<Primaries, Stopped> {
        let seed = Node::open(seed).await?;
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

        if seed.is_in_cluster().await? {
            primaries.read_members(&seed).await?;
        } else {
            primaries.nodes.push(seed);
        }
        Ok(primaries)
    }

    async fn read_members(&mut self, seed: &Node) -> Result<(), Stopped> {
        self.members = cluster::members_with_endpoints(seed).await?;
        self.address.remember_members(self.endpoints());

        let mut owners = vec![None; SLOTS.into()];
        for (index, member) in self.primary_members().enumerate() {
            for slot in member.slots.iter().cloned().flatten() {
                owners[usize::from(slot)] = Some(index);
            }
        }
        let owners = owners.into_iter().collect::<Option<_>>();
        self.owners.replace(owners.ok_or_else(|| self.unsettled("has slots without a working primary"))?);
        Ok(())
    }

    /// Connects to the first endpoint at which the member responds. If there is none, returns the error of the first one.
    async fn open_member(&self, member: &Member) -> Result<Node, Stopped> {
        let mut failures = Vec::new();
        for Endpoint { host, port, .. } in member.endpoints() {
            match self.open_member_at(member, &self.address.at(&host, port)).await {
                Ok(node) => return Ok(node),
                Err(Stopped::Temporarily(failure)) => failures.push(Stopped::Temporarily(failure.hint(CHECK_CLUSTER))),
                Err(stopped) => failures.push(stopped),
            }
        }
        Err(failures.remove(0))
    }

    /// Fails if another member responds, as can happen behind a load balancer, because a scan would then miss this member's keys.
    async fn open_member_at(&self, member: &Member, address: &Address) -> Result<Node, Stopped> {
        let node = Node::open(address).await?;
        if cluster::members(&node).await?.iter().any(|found| found.is_myself && found.id != member.id) {
            return Err(self.unsettled(&format!("lists {address} for one member, but another member responds there")));
        }
        Ok(node)
    }

    /// Returns the endpoints of all members.
    pub(super) fn endpoints(&self) -> Vec<Endpoint> {
        self.members.iter().flat_map(Member::endpoints).collect()
    }

    /// Returns the URL of a primary, followed by the other URLs under which an earlier run may have reached it.
    pub(super) fn urls_of(&self, primary: &Address) -> Vec<String> {
        let mut urls = vec![primary.to_string()];
        for (node, member) in self.nodes.iter().zip(self.primary_members()) {
            if node.address.to_string() == urls[0] {
                urls.extend(member.endpoints().iter().map(|other| primary.at(&other.host, other.port).to_string()));
            }
        }
        urls
    }

    async fn try_features(&self) -> Result<Features, Stopped> {
        let key = MIRROR_KEY.as_bytes();
        let replies =
            self.run(0, &["DUMP", "MEMORY USAGE", "PEXPIRETIME"].map(|name| Request::new(name, key, &[]))).await?;
        // kvd's DUMP rejects a large collection, whereas ordinary commands read it in pages.
        let has_dump = !is_refusal(&replies[0]) && !self.has_hash_templates() && !self.is_kvd();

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

    pub(super) fn is_kvd(&self) -> bool {
        self.nodes.iter().any(|node| node.info.is_kvd())
    }

    pub(super) fn has_hash_templates(&self) -> bool {
        self.nodes.iter().any(|node| node.info.has_hash_templates())
    }

    /// Returns whether any primary is that old. If INFO has no version, the lack of PEXPIRETIME shows it.
    pub(super) fn is_older_than_redis_7(&self) -> bool {
        let mut versions = self.nodes.iter().map(|node| node.info.major_version());
        versions.any(|version| version.map_or(!self.features.has_absolute_expiry, |version| version < 7))
    }

    pub(super) fn sent_commands(&self) -> u64 {
        self.nodes.iter().map(|node| node.sent_commands.get()).sum()
    }

    /// Returns a number that usually changes with each write. It is only a hint, and stays 0 if INFO omits it.
    pub(super) async fn read_write_count(&self) -> Result<u64, Stopped> {
        let mut count = 0;
        for node in &self.nodes {
            count += node.read_info("default").await?.number("rdb_changes_since_last_save").unwrap_or(0);
        }
        Ok(count)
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
            member.endpoints().iter().any(|endpoint| endpoint.host == host && endpoint.port == redirection.port)
        };
        self.primary_members().position(is_named).ok_or_else(|| self.unsettled("has a new primary"))
    }

    /// Reads the replication section of each node's INFO. Fails if a node is no longer a primary.
    pub(super) async fn read_replication(&self) -> Result<Vec<Info>, Stopped> {
        let mut sections = Vec::new();
        for node in &self.nodes {
            let section = node.read_info("replication").await?;
            self.require_primary(node, &section).await?;
            sections.push(section);
        }
        Ok(sections)
    }

    pub(super) async fn require_primary(&self, node: &Node, info: &Info) -> Result<(), Stopped> {
        let Some(primary) = node.read_primary(info).await? else { return Ok(()) };
        if self.is_cluster() {
            return Err(self.unsettled("has a new primary"));
        }

        let role = self.address.role;
        let advice = format!("use its primary, {primary}, in {}", role.flag());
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
