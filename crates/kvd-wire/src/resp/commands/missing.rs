//! Redis commands on types that kvd doesn't have. Their refusal names the type, where "unknown command" would leave a user
//! guessing.

use super::is;
use crate::resp::error::RespError;

/// Each refusal, and its commands.
const MISSING: [(&str, &str); 8] = [
    (
        "kvd has no hashes yet; keep the fields in one value, or each under its own key",
        "hdel hexists hexpire hexpireat hexpiretime hget hgetall hgetdel hgetex hincrby hincrbyfloat hkeys hlen hmget hmset \
         hpersist hpexpire hpexpireat hpexpiretime hpttl hrandfield hscan hset hsetex hsetnx hstrlen httl hvals",
    ),
    (
        "kvd has no sets yet; keep each member under its own key",
        "sadd scard sdiff sdiffstore sinter sintercard sinterstore sismember smembers smismember smove spop srandmember srem \
         sscan sunion sunionstore",
    ),
    (
        "kvd has no lists; it is no queue",
        "blmove blmpop blpop brpop brpoplpush lindex linsert llen lmove lmpop lpop lpos lpush lpushx lrange lrem lset ltrim \
         rpop rpoplpush rpush rpushx sort sort_ro",
    ),
    (
        "kvd has no sorted sets; it is no queue",
        "bzmpop bzpopmax bzpopmin zadd zcard zcount zdiff zdiffstore zincrby zinter zintercard zinterstore zlexcount zmpop \
         zmscore zpopmax zpopmin zrandmember zrange zrangebylex zrangebyscore zrangestore zrank zrem zremrangebylex \
         zremrangebyrank zremrangebyscore zrevrange zrevrangebylex zrevrangebyscore zrevrank zscan zscore zunion zunionstore",
    ),
    (
        "kvd has no streams; it is no queue",
        "xack xadd xautoclaim xclaim xdel xgroup xinfo xlen xpending xrange xread xreadgroup xrevrange xsetid xtrim",
    ),
    (
        "kvd has no geospatial indexes",
        "geoadd geodist geohash geopos georadius georadius_ro georadiusbymember georadiusbymember_ro geosearch geosearchstore",
    ),
    ("kvd has no HyperLogLogs", "pfadd pfcount pfmerge"),
    ("kvd runs no functions; send the code as a script, by EVAL", "fcall fcall_ro function"),
];

/// The refusal of a command with this name, if it is one of these.
pub(super) fn refusal(name: &[u8]) -> Option<RespError> {
    MISSING.iter().find_map(|(text, names)| {
        let name = names.split(' ').find(|known| is(name, known))?;
        Some(format!("ERR {text} ({})", name.to_ascii_uppercase()).into())
    })
}
