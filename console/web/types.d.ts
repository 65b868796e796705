// The types that the console's modules share, and the parts of the REST API's responses that the console reads.

type Bytes = Uint8Array<ArrayBuffer>;
type Children = import("preact").ComponentChildren;
type Ref<T> = { current: T | null };
type FieldEvent = Event & { currentTarget: HTMLInputElement };

/** A key, or a key prefix, in a database. */
interface Place {
  db: number;
  key: Bytes;
}

/** The state that the URL contains. */
interface Route {
  view: string;
  db: number;
  /** The open key. */
  key?: Bytes;
  /** The prefix of the listed or watched keys. */
  prefix: Bytes;
  /** The character that separates folders, or an empty string for a flat list. */
  delimiter: string;
  /** The glob that the rest of a listed key must match, after the prefix. */
  pattern?: string;
  /** The type of the listed keys. */
  type?: string;
  /** The revision that the open key is compared with. */
  revision?: number;
  /** The channel or pattern that Live follows, with escapes. It is empty until one is chosen, and absent if Live shows keys. */
  channel?: string;
}

/** One version of a value. `bytes` is the part that has been read, and starts at `offset`. */
interface Value {
  bytes: Bytes;
  offset: number;
  size: number;
  contentType: string;
  etag: string;
  revision: number;
  /** The first page of a collection. `bytes` then holds that page as text, for comparisons. */
  collection?: Api.MemberPage;
  /** The expiry time on the browser's clock. */
  expiresAt?: number;
}

/** A row of the key list. A folder has no size, and the size of a filter's match is null. */
interface Entry {
  key: Bytes;
  size?: number | null;
  /** The type of a collection, or of a filter's match. */
  type?: string;
  expiresAt?: number;
}

/** The loaded part of the key list. It has a cursor if more can be loaded. */
interface Listing {
  entries: Entry[];
  cursor?: string;
  /** The progress of a filter. */
  search?: {
    /** SCAN's cursor, or null after the last call. */
    cursor: string | null;
    /** The sum of SCAN's COUNT options. */
    visits: number;
    steps: number;
    /** The matches that were found, but are not shown yet. */
    unlisted: Bytes[];
  };
}

/** Why a listing is loaded again. */
type ListingUpdate = "more" | "write" | "refresh";

/** The samples of a standalone server, or of one member of a cluster. */
interface MemberActivity {
  id?: number;
  address?: string;
  role?: string;
  samples: Api.Sample[];
  /** The time that was added to each sample, to correct the member's clock. */
  shiftMs: number;
  /** Why the member's current samples are missing. */
  error?: string;
}

/** A row of the Live view. A row without a key is a `clear`, or a `gap` in the stream. */
interface Change {
  time: number;
  op: string;
  revision?: number;
  partition?: number;
  key?: Bytes;
  size?: number;
  preview?: Bytes;
  /** The type and the first edits of a collection, as escaped text. */
  summary?: string;
}

/** A row of the Live view for channels. A row without a channel is a gap, and its text gives the reason. */
interface Message {
  time: number;
  channel?: Bytes;
  /** The start of the message, with escapes. */
  text: string;
  size?: number;
}

interface ViewProps {
  /** Counts the server's restarts. Data that is not polled must be loaded again after each one. */
  restarts: number;
  route: Route;
  info: Api.Info;
  access: import("./lib/access.js").Access;
  /** Absent until the first response, and while the request fails. */
  health?: Api.Health;
}

// Collections

type CollectionType = "hash" | "list" | "set" | "zset" | "stream";

/** A row of the member table. */
interface MemberRow {
  member: Api.Member;
  /** The position in a list or a sorted set, counted from the front. */
  rank?: number;
  /** What identifies an element of a list after its index has changed. It is absent if an equal element was seen. */
  landmarks?: { isUnique: boolean; before?: Api.Member; after?: Api.Member };
}

/** A member as it is written. */
interface MemberPair {
  /** The field of a hash or of a stream's entry. In the other types, the member itself. */
  name: Bytes;
  /** The value of the field, or the score. It is empty in a set and in a list. */
  value: Bytes;
  /** The time to live of a hash's field, such as "30s" or "none". An empty string keeps the expiry. */
  ttl?: string;
}

declare namespace Api {
  interface Key {
    key?: string;
    key_b64?: string;
    truncated?: boolean;
  }
  interface Info {
    version: string;
    epoch: string;
    features: string[];
    uptime_s: number;
    limits: Record<string, number | string | null>;
  }
  interface Whoami {
    name: string | null;
    admin: boolean;
    read: string[];
    write: string[];
    read_b64?: string[];
    write_b64?: string[];
    no_clear?: boolean;
    subscribe?: string[];
    databases?: number[];
    expires_at_ms?: number | null;
  }
  interface Size {
    keys: number;
    key_bytes: number;
    value_bytes: number;
  }
  interface Stats extends Size {
    revision: number;
    databases?: Record<string, Size>;
    ops: { get: number; set: number; delete: number };
    memory: {
      used: number;
      limit: number | null;
      index: number;
      history: number;
      retired: number;
      buffers: number;
      rss: number | null;
    };
    client_memory: {
      budget_bytes: number;
      connection_bytes: number;
      forwarded_bytes: number;
      transaction_bytes: number;
      message_bytes: number;
      waiting: number;
      closed: number;
      largest: { client: string | null; bytes: number }[];
    };
    backup?: { interval_s: number; last_success_s: number | null; failures: number };
    durability: {
      policy: string;
      revision_durable: number | null;
      snapshot_revision: number | null;
      journal_bytes: number;
      error: string | null;
    };
  }
  interface Page {
    items: (Key & { size: number; ttl_ms?: number; type?: string })[];
    prefixes?: string[];
    prefixes_b64?: string[];
    cursor?: string;
  }
  interface Version {
    revision: number;
    op: string;
    size: number;
    time_ms: number | null;
  }
  interface Commit {
    revision: number;
    partition?: number;
    events: (Key & { op: string; size?: number; value?: string; value_b64?: string; partition?: number } & Patch)[];
  }
  interface Patch {
    type?: string;
    edits?: Edit[];
  }
  interface Edit {
    op: string;
    member?: Member;
    name?: string;
    name_b64?: string;
    rank?: number;
    count?: number;
  }
  interface Member {
    id?: string;
    fields?: Member[];
    field?: string;
    field_b64?: string;
    value?: string;
    value_b64?: string;
    score?: number | string;
    expires_at_ms?: number;
  }
  interface MemberPage {
    type: CollectionType;
    length: number;
    size: number;
    etag: string;
    ttl_ms?: number;
    members: Member[];
    cursor?: number;
  }
  type Metric = "requests" | "errors" | "gets" | "hits" | "misses" | "sets" | "deletes" | "keys" | "memory_bytes" | "connections";
  type Sample = Record<"time_ms" | Metric, number> & Record<"p50_us" | "p99_us", number | null>;
  interface Popular {
    window_ms: number;
    keys: (Key & { db: number; requests_per_second: number })[];
  }
  interface Slow {
    threshold_us: number | null;
    entries: {
      time_ms: number;
      duration_us: number;
      protocol: string;
      operation: string;
      db: number;
      keys: Key[];
      keys_omitted: number;
      client: string;
    }[];
  }
  interface Client {
    id: number;
    protocol: string;
    address: string;
    user: string;
    name: string;
    state: string;
    command: string;
    age_ms: number;
    idle_ms: number;
    memory_bytes: number;
  }
  interface Clients {
    total: number;
    clients: Client[];
  }
  interface Cluster {
    member: number | null;
    term: number;
    members: { id: number; address: string; role: string; behind: number | null; heard_ms: number | null }[];
  }
  interface Health {
    healthy: boolean;
    copies: number;
    tolerated_failures: number;
    alarms: { code: string; partition: number | null; member: number | null; detail: string }[];
    writes_refused?: { code: string; detail: string }[];
    backup_problem?: string;
  }
  interface Partition {
    number: number;
    slots: [number, number];
    leader: number | null;
    replicas: number[];
    wanted: number[];
    keys: number;
    bytes: number;
  }
  interface Partitions {
    nodes: {
      id: number;
      address: string;
      answers: boolean;
      is_leaving: boolean;
      replicas: number;
      keys: number;
      bytes: number;
    }[];
    partitions: Partition[];
  }
  interface Settings {
    settings: { name: string; value: string | null; origin: string | null }[];
  }
}
