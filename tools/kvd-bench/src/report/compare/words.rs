//! What is said above the tables of each part. Knows no figures.

use crate::args::Part;

pub(super) const SETUP: &str = "\
Servers run beside each other, all on the same core (kvd: `--workers 1`), and answer in turns within every round; one thread
asks on another core, by the client of `kvd-bench load`. Keys of 16 bytes, uniformly drawn. A cell is the median over the
rounds; a ratio is taken within a round, and its median is what counts. CPU is the whole server process's, user and system: it
does not depend on how fast the client is. The time of a request counts from the write of its pipeline.
";

/// A title, and what has to be known to read the tables.
pub(super) fn words(part: Part) -> (&'static str, &'static str) {
    match part {
        Part::Resp => (
            "The Redis protocol",
            "memcached is asked in its own text protocol. Long values are asked for on few connections: much under way at once \
             measures the kernel's buffers. The epoll loop can only get and checks next to nothing (`kvd-bench floor`): one \
             request at a time it is the least that a server can do. In pipelines its look-ups wait for memory one after the \
             other, and kvd's don't. The client's CPU is that of `kvd-bench load` itself.",
        ),
        Part::Witness => ("The same by redis-benchmark", "50 connections; mset has 10 keys in each request."),
        Part::Rest => (
            "GET over HTTP",
            "Beside fasthttp, the engine under Fiber, which answers with the same headers and does nothing else \
             (`bench/fasthttp`), and the least that a server can do: one loop around epoll that looks the key up and checks \
             nothing (`kvd-bench floor`).",
        ),
        Part::Wrk => (
            "The same by wrk",
            "Turns of a second, the least that wrk knows. It is a client that others wrote; of what is sent 4,096 pipelines were \
             drawn beforehand.",
        ),
        Part::Batches => (
            "Many keys in one request",
            "`/v1/mget` and `/v1/mset` beside MGET and MSET; figures are for each key. A set is atomic on all sides.",
        ),
        Part::Journal => (
            "SET with a journal",
            "`--fsync interval`, kvd's default, beside `appendfsync everysec`; turns are five times as long, to see some of the \
             syncs.",
        ),
        Part::Latency => (
            "Latency as the load grows",
            "GET of 64 B on 50 connections, at a steady pace; the time of a request counts from when it was due, so that what a \
             server can't keep up with shows as time.",
        ),
        Part::Overload => (
            "Overload",
            "GET of 64 B on 500 connections, for a minute three times as many as the server answers, in six parts of ten \
             seconds, if the command says nothing else. A request that finds no connection free waits for one. The peak is taken \
             just before and just after, for a twentieth of that time each.",
        ),
        Part::Keys => (
            "What the number of keys does",
            "GET of 64 B on 50 connections, uniformly drawn, of a server for each number of keys. Resident bytes are what \
             the process has more than when it was empty; of a thousand keys they say nothing.",
        ),
        Part::Growth => (
            "Gets while a store grows",
            "250,000 sets a second of new keys on 4 connections, 64 deep, and 5,000 gets a second of the first thousand on 16, \
             their time from when they were due; in the last row the sets are of keys that are there. Two rounds.",
        ),
        Part::Memory => (
            "Memory",
            "What the process has more than before, for each of a million keys and of 10,000 connections, if the command says \
             nothing else. In batches 3 million keys are set, 100 at a time, for kvd by REST. An \
             idle connection has asked once and been answered.",
        ),
        Part::Expiry => (
            "Gets while many keys expire",
            "As many keys as stay have the same last moment; 5,000 gets a second of those that stay, on 16 connections, their \
             time from when they were due. All servers have all cores.",
        ),
        Part::Process => (
            "One get from the command line",
            "`kvcli get` over HTTP beside `redis-cli get`, from the start of the process to its end.",
        ),
    }
}
