//! The table of the commands on streams. In a complexity, N is the number of entries and pending entries.

use kvd_types::collections::Direction::{Backward, Forward};

use super::{claims, groups, info, pending, ranges, reads, writes};
use crate::commands::{container, help};
use crate::spec::{CommandSpec, commands};

pub(in crate::commands) const COMMANDS: &[CommandSpec] = commands! {
    "xack" -4 [WRITE FAST] ONE Stream "5.0.0" "O(M log N) for M entries"
        "key group id [id ...]" "Acknowledges entries, which removes them from a group's pending entries."
        Operation(pending::xack);
    "xadd" -5 [WRITE DENYOOM FAST] ONE Stream "5.0.0" "O(log N)"
        "key [NOMKSTREAM] [<MAXLEN|MINID> [=|~] threshold [LIMIT count]] <*|id> field value [field value ...]"
        "Appends an entry to a stream." Operation(writes::xadd);
    "xautoclaim" -6 [WRITE FAST] ONE Stream "6.2.0" "O(M log N) for M entries"
        "key group consumer min-idle-time start [COUNT count] [JUSTID]"
        "Finds idle pending entries, and transfers them to a consumer." Operation(claims::xautoclaim);
    "xclaim" -6 [WRITE FAST] ONE Stream "5.0.0" "O(M log N) for M entries"
        "key group consumer min-idle-time id [id ...] [IDLE ms] [TIME unix-time-milliseconds] [RETRYCOUNT count] \
             [FORCE] [JUSTID] [LASTID lastid]"
        "Transfers pending entries to a consumer." Operation(claims::xclaim);
    "xdel" -3 [WRITE FAST] ONE Stream "5.0.0" "O(M log N) for M entries"
        "key id [id ...]" "Removes entries from a stream." Operation(writes::xdel);
    "xgroup|create" -5 [WRITE DENYOOM] SECOND Stream "5.0.0" "O(log N)"
        "key group <id|$> [MKSTREAM] [ENTRIESREAD entries-read]"
        "Adds a consumer group to a stream, to read the entries after a given ID."
        Operation(groups::create);
    "xgroup|createconsumer" 5 [WRITE DENYOOM] SECOND Stream "6.2.0" "O(log N)"
        "key group consumer" "Adds a consumer to a group." Operation(groups::create_consumer);
    "xgroup|delconsumer" 5 [WRITE] SECOND Stream "5.0.0" "O(M log N) for M pending entries"
        "key group consumer" "Removes a consumer and its pending entries from a group." Operation(groups::delete_consumer);
    "xgroup|destroy" 4 [WRITE] SECOND Stream "5.0.0" "O(M log N) for M consumers and pending entries"
        "key group" "Removes a group from a stream, with its consumers and pending entries." Operation(groups::destroy);
    "xgroup|setid" -5 [WRITE] SECOND Stream "5.0.0" "O(log N)"
        "key group <id|$> [ENTRIESREAD entries-read]" "Sets the ID after which a group continues to read."
        Operation(groups::set_id);
    "xinfo|consumers" 4 [READ USES_CLOCK] SECOND Stream "5.0.0" "O(M log N) for M consumers"
        "key group" "Describes a group's consumers." Operation(info::consumers);
    "xinfo|groups" 3 [READ USES_CLOCK] SECOND Stream "5.0.0" "O(M log N) for M groups"
        "key" "Describes a stream's consumer groups." Operation(info::groups);
    "xinfo|stream" -3 [READ USES_CLOCK] SECOND Stream "5.0.0" "O(M log N) for M returned items"
        "key [FULL [COUNT count]]" "Describes a stream." Operation(info::stream);
    "xlen" 2 [READ FAST] ONE Stream "5.0.0" "O(1)"
        "key" "Counts a stream's entries." Operation(ranges::xlen);
    "xpending" -3 [READ USES_CLOCK] ONE Stream "5.0.0" "O(M log N) for M visited entries or consumers"
        "key group [[IDLE min-idle-time] start end count [consumer]]" "Summarizes or lists a group's pending entries."
        Operation(pending::xpending);
    "xrange" -4 [READ] ONE Stream "5.0.0" "O(log N + M) for M returned entries"
        "key start end [COUNT count]" "Returns the entries in an interval of IDs."
        Operation(|call| ranges::read(call, Forward));
    "xread" -4 [READ BLOCKING MOVABLE_KEYS] (NONE.found_by(|arguments| reads::key_positions(arguments, false)))
        Stream "5.0.0"
        "O(log N + M) for M returned entries"
        "[COUNT count] [BLOCK milliseconds] STREAMS key [key ...] id [id ...]"
        "Returns the entries that follow an ID in each stream, and can wait for them." Blocking(reads::xread, BlockOption);
    "xreadgroup" -7 [WRITE BLOCKING MOVABLE_KEYS] (NONE.found_by(|arguments| reads::key_positions(arguments, true)))
        Stream "5.0.0"
        "O(M log N) for M entries"
        "GROUP group consumer [COUNT count] [BLOCK milliseconds] [NOACK] STREAMS key [key ...] id [id ...]"
        "Delivers new or pending entries to a consumer, and can wait for new entries." Blocking(reads::xreadgroup, BlockOption);
    "xrevrange" -4 [READ] ONE Stream "5.0.0" "O(log N + M) for M returned entries"
        "key end start [COUNT count]" "Returns the entries in an interval of IDs, newest first."
        Operation(|call| ranges::read(call, Backward));
    "xsetid" -3 [WRITE DENYOOM FAST] ONE Stream "5.0.0" "O(log N)"
        "key last-id [ENTRIESADDED entries-added] [MAXDELETEDID max-deleted-id]" "Sets a stream's last ID and counters."
        Operation(writes::xsetid);
    "xtrim" -4 [WRITE] ONE Stream "5.0.0" "O(log N)"
        "key <MAXLEN|MINID> [=|~] threshold [LIMIT count]" "Removes a stream's oldest entries." Operation(writes::xtrim);
    "xgroup" -2 [CONTAINER] NONE Stream "5.0.0" "Depends on subcommand."
        "" "A container for commands that change consumer groups." Plan(container);
    "xgroup|help" 2 [LOADING STALE] NONE Stream "5.0.0" "O(1)"
        "" "Lists the subcommands of XGROUP and their arguments." Plan(help);
    "xinfo" -2 [CONTAINER] NONE Stream "5.0.0" "Depends on subcommand."
        "" "A container for commands that inspect streams." Plan(container);
    "xinfo|help" 2 [LOADING STALE] NONE Stream "5.0.0" "O(1)"
        "" "Lists the subcommands of XINFO and their arguments." Plan(help);
};
