//! Tests a partitioned store with the real binaries: any node serves any key, and no request fails while replicas move.

mod collections;
mod health;
mod nodes;
mod pipelines;
mod recovery;
mod resp;
mod rest;
mod sharing;
mod starting;
mod survivor;
mod throttling;
