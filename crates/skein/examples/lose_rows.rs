//! Removes rows from table 1, bypassing replication. Used by `bench-compare/groups`. Usage:
//! `lose_rows DIR KEY…`
#![allow(clippy::unwrap_used, reason = "a tool for measurements that cannot go on says where")]

#[allow(dead_code, reason = "the tests use the rest")]
#[path = "../tests/e2e/cell/geo/damage.rs"]
mod damage;

fn main() {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let keys: Vec<&str> = args.iter().skip(1).map(String::as_str).collect();
    damage::lose_rows(args.first().unwrap().as_ref(), &keys);
}
