//! A store with partitions, on the real binaries: any node serves any key, and no request fails while replicas move.

mod nodes;
mod resp;
