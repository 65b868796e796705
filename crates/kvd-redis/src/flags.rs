//! The properties that a command's row declares.

/// A set of properties. Those with a name are the flags of COMMAND INFO, and agree with Valkey's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Flags(u64);

impl Flags {
    pub const NONE: Flags = Flags(0);

    /// The command may modify data.
    pub const WRITE: Flags = Flags(1);
    /// The command reads data and does not modify it.
    pub const READ: Flags = Flags(1 << 1);
    /// The command may increase memory usage.
    pub const DENYOOM: Flags = Flags(1 << 2);
    /// The command is administrative.
    pub const ADMIN: Flags = Flags(1 << 3);
    /// The command is about channels. Cluster clients route by this flag.
    pub const PUBSUB: Flags = Flags(1 << 4);
    /// The command is not allowed in scripts.
    pub const NOSCRIPT: Flags = Flags(1 << 5);
    /// The command can wait.
    pub const BLOCKING: Flags = Flags(1 << 6);
    /// The command is allowed while the store is loading.
    pub const LOADING: Flags = Flags(1 << 7);
    /// The command is allowed before authentication.
    pub const NO_AUTH: Flags = Flags(1 << 8);
    /// The command cannot be queued in a MULTI block.
    pub const NO_MULTI: Flags = Flags(1 << 9);
    /// The positions of the keys depend on other arguments.
    pub const MOVABLE_KEYS: Flags = Flags(1 << 10);
    /// Every node accepts the command's key, so the command is forwarded instead of redirected.
    pub const ASKING: Flags = Flags(1 << 33);

    // These flags are only reported.
    pub(crate) const FAST: Flags = Flags(1 << 11);
    pub(crate) const STALE: Flags = Flags(1 << 12);
    pub(crate) const SKIP_MONITOR: Flags = Flags(1 << 13);
    pub(crate) const SKIP_COMMANDLOG: Flags = Flags(1 << 14);
    pub(crate) const NO_MANDATORY_KEYS: Flags = Flags(1 << 15);
    pub(crate) const NO_ASYNC_LOADING: Flags = Flags(1 << 16);
    pub(crate) const ALLOW_BUSY: Flags = Flags(1 << 17);

    /// The command executes immediately, even inside a MULTI block.
    pub const NOW: Flags = Flags(1 << 18);
    /// The command has subcommands.
    pub const CONTAINER: Flags = Flags(1 << 19);
    /// The command publishes a message.
    pub const PUBLISHES: Flags = Flags(1 << 20);
    /// The command subscribes or unsubscribes.
    pub const SUBSCRIBES: Flags = Flags(1 << 21);
    /// The command reads data, and its result depends on the current time. Every write may use the clock.
    pub(crate) const USES_CLOCK: Flags = Flags(1 << 22);
    /// The command moves members from its first key to its second. It waits only for the first, and works on a full store.
    pub(crate) const MOVES: Flags = Flags(1 << 23);

    /// The command is allowed on a RESP2 connection that has subscriptions, although it does not change them.
    pub const WHILE_SUBSCRIBED: Flags = Flags(1 << 24);
    /// The command reports on the whole store, so a script in one partition cannot call it.
    pub const WHOLE_STORE: Flags = Flags(1 << 25);
    /// The command waits for followers, for as long as the client has asked.
    pub const AWAITS_FOLLOWERS: Flags = Flags(1 << 26);
    /// The command stores its values unchanged, so the store shares a large argument instead of copying it.
    pub const SHARES_VALUES: Flags = Flags(1 << 31);
    /// The command's reply depends only on the client's connection, so the leader of a cluster sends it without a confirmation.
    /// PING, ECHO, AUTH and HELLO lack this flag, because health checks rely on an isolated leader failing them.
    pub const CONNECTION_ONLY: Flags = Flags(1 << 32);

    // These properties override a flag where kvd differs from Valkey.
    /// The command needs memory, although it lacks `DENYOOM`.
    pub(crate) const ADDS_DATA: Flags = Flags(1 << 27);
    /// The command cannot be queued, although it lacks `NO_MULTI`.
    pub(crate) const NOT_QUEUED: Flags = Flags(1 << 28);
    /// The command fails while the store is loading, although it has `LOADING`.
    pub(crate) const NEEDS_STORE: Flags = Flags(1 << 29);
    /// The command works while the store is loading, although it lacks `LOADING`.
    pub(crate) const NEEDS_NO_STORE: Flags = Flags(1 << 30);

    /// The flags of COMMAND INFO, in Valkey's order.
    const NAMES: [(Flags, &'static str); 19] = [
        (Flags::WRITE, "write"),
        (Flags::READ, "readonly"),
        (Flags::DENYOOM, "denyoom"),
        (Flags::ADMIN, "admin"),
        (Flags::PUBSUB, "pubsub"),
        (Flags::NOSCRIPT, "noscript"),
        (Flags::BLOCKING, "blocking"),
        (Flags::LOADING, "loading"),
        (Flags::STALE, "stale"),
        (Flags::SKIP_MONITOR, "skip_monitor"),
        (Flags::SKIP_COMMANDLOG, "skip_commandlog"),
        (Flags::ASKING, "asking"),
        (Flags::FAST, "fast"),
        (Flags::NO_AUTH, "no_auth"),
        (Flags::NO_MANDATORY_KEYS, "no_mandatory_keys"),
        (Flags::NO_ASYNC_LOADING, "no_async_loading"),
        (Flags::NO_MULTI, "no_multi"),
        (Flags::MOVABLE_KEYS, "movablekeys"),
        (Flags::ALLOW_BUSY, "allow_busy"),
    ];

    pub(crate) const fn with(self, other: Flags) -> Flags {
        Flags(self.0 | other.0)
    }

    /// Returns whether all of `flags` are set.
    #[inline]
    pub fn has(self, flags: Flags) -> bool {
        self.0 & flags.0 == flags.0
    }

    /// Returns the names that COMMAND INFO reports.
    pub fn names(self) -> impl Iterator<Item = &'static str> {
        Flags::NAMES.into_iter().filter(move |(flag, _)| self.has(*flag)).map(|(_, name)| name)
    }

    pub fn allow_queuing(self) -> bool {
        !self.has(Flags::NO_MULTI) && !self.has(Flags::NOT_QUEUED)
    }

    pub fn allow_loading(self) -> bool {
        self.has(Flags::NEEDS_NO_STORE) || self.has(Flags::LOADING) && !self.has(Flags::NEEDS_STORE)
    }

    /// Returns whether the command must fail when memory or disk is full.
    pub(crate) fn add_data(self) -> bool {
        self.has(Flags::ADDS_DATA) || self.has(Flags::DENYOOM) && !self.has(Flags::MOVES)
    }
}
