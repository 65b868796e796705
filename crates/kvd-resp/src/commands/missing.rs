//! Errors for Redis commands whose data types kvd does not support. They name the missing type, which is more helpful
//! than "unknown command".

use super::is;
use crate::error::RespError;

/// Pairs of an error message and the space-separated commands that return it.
const MISSING: [(&str, &str); 8] = [
    (
        "kvd does not support hashes yet; store the fields in one value, or each field under its own key",
        "hdel hexists hexpire hexpireat hexpiretime hget hgetall hgetdel hgetex hincrby hincrbyfloat hkeys hlen hmget hmset \
         hpersist hpexpire hpexpireat hpexpiretime hpttl hrandfield hscan hset hsetex hsetnx hstrlen httl hvals",
    ),
    (
        "kvd does not support sets yet; store each member under its own key",
        "sadd scard sdiff sdiffstore sinter sintercard sinterstore sismember smembers smismember smove spop srandmember srem \
         sscan sunion sunionstore",
    ),
    (
        "kvd does not support lists; it is not a queue",
        "blmove blmpop blpop brpop brpoplpush lindex linsert llen lmove lmpop lpop lpos lpush lpushx lrange lrem lset ltrim \
         rpop rpoplpush rpush rpushx sort sort_ro",
    ),
    (
        "kvd does not support sorted sets; it is not a queue",
        "bzmpop bzpopmax bzpopmin zadd zcard zcount zdiff zdiffstore zincrby zinter zintercard zinterstore zlexcount zmpop \
         zmscore zpopmax zpopmin zrandmember zrange zrangebylex zrangebyscore zrangestore zrank zrem zremrangebylex \
         zremrangebyrank zremrangebyscore zrevrange zrevrangebylex zrevrangebyscore zrevrank zscan zscore zunion zunionstore",
    ),
    (
        "kvd does not support streams; it is not a queue",
        "xack xadd xautoclaim xclaim xdel xgroup xinfo xlen xpending xrange xread xreadgroup xrevrange xsetid xtrim",
    ),
    (
        "kvd does not support geospatial indexes",
        "geoadd geodist geohash geopos georadius georadius_ro georadiusbymember georadiusbymember_ro geosearch geosearchstore",
    ),
    ("kvd does not support HyperLogLogs", "pfadd pfcount pfmerge"),
    ("kvd does not support functions; send the code as a script with EVAL", "fcall fcall_ro function"),
];

/// Returns the error for `name` if it is a known but unsupported Redis command.
pub(super) fn refusal(name: &[u8]) -> Option<RespError> {
    MISSING.iter().find_map(|(text, names)| {
        let name = names.split(' ').find(|known| is(name, known))?;
        Some(format!("ERR {text} ({})", name.to_ascii_uppercase()).into())
    })
}
