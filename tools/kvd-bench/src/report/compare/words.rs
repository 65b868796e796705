//! Headings and introductory text for the server comparison.

use crate::args::Part;

pub(super) const SETUP: &str = "\
All servers run on the same core (kvd with `--workers 1`), and each round measures them one after another. The
single-threaded client of `kvd-bench load` runs on another core. Keys are 16 bytes long and chosen uniformly.
Values are medians over the rounds, and ratios are medians of the per-round ratios. CPU is the user and system
time of the whole server process. Latency is measured from the time a pipeline is sent, and *16 deep* means 16
requests per pipeline.
";

/// Returns the heading and description of a benchmark.
pub(super) fn words(part: Part) -> (&'static str, &'static str) {
    match part {
        Part::Resp => (
            "The Redis protocol",
            "memcached is measured over its own text protocol. Large values use few connections, because more data in flight
would mostly measure the kernel's buffers. The epoll loop (`kvd-bench floor`) supports only GET and gives a
lower bound for unpipelined requests. With pipelining, kvd overlaps its cache misses and the loop does not.
Client CPU is the time used by `kvd-bench load`.",
        ),
        Part::Witness => ("Cross-check with redis-benchmark", "redis-benchmark uses 50 connections. Each MSET has 10 keys."),
        Part::Rest => (
            "GET over HTTP",
            "kvd is compared with two minimal servers that return the same headers. One uses fasthttp, the Go library behind
Fiber (`bench/fasthttp`). The other is a bare epoll loop without validation (`kvd-bench floor`).",
        ),
        Part::Wrk => (
            "Cross-check with wrk",
            "Each measurement lasts one second, wrk's minimum. It uses 4,096 pipelines that are generated in advance.",
        ),
        Part::Batches => (
            "Many keys in one request",
            "`/v1/mget` and `/v1/mset` are compared with MGET and MSET. Results are per key. All multi-key writes are atomic.",
        ),
        Part::Journal => (
            "SET with a journal",
            "kvd's default, `--fsync interval`, is compared with `appendfsync everysec`. Each measurement runs five times as
long as usual, so that it includes some fsyncs.",
        ),
        Part::Latency => (
            "Latency as the load grows",
            "The client reads 64-byte values on 50 connections at a fixed rate. Latency is measured from the scheduled send
time, so it includes queueing when a server falls behind.",
        ),
        Part::Overload => (
            "Overload",
            "The client reads 64-byte values on 500 connections at three times the server's peak rate. By default the
overload lasts one minute, reported in six intervals. Requests wait for a free connection. The peak rate is
measured before and after the overload, each time for 5% of its duration.",
        ),
        Part::Keys => (
            "Effect of the number of keys",
            "The client reads 64-byte values on 50 connections, from a separate server for each key count. Resident bytes are
the growth since the server was empty. With only 1,000 keys, that result is mostly noise.",
        ),
        Part::Growth => (
            "Gets while a store grows",
            "Four connections insert 250,000 keys per second in pipelines of 64. Sixteen connections read the first 1,000
keys at 5,000 gets per second. Latency is measured from the scheduled send time. In the last row, the writes
overwrite existing keys. This benchmark runs at most three rounds.",
        ),
        Part::Memory => (
            "Memory",
            "The table shows the growth in resident memory per key and per connection, by default with a million keys and
10,000 connections. The batch row sets 3 million keys, 100 per request, using REST for kvd. An idle connection
has completed one request.",
        ),
        Part::Expiry => (
            "Gets while many keys expire",
            "Half of the keys expire at the same time, while 16 connections read the other half at 5,000 gets per second.
Latency is measured from the scheduled send time. The servers may use all cores.",
        ),
        Part::Process => (
            "One get from the command line",
            "The table compares the run time of `kvcli get`, which uses HTTP, with that of `redis-cli get`.",
        ),
    }
}
