//! Problems that users of comparable databases have reported, tested with the real binary. Each
//! test fails without its fix.

mod alerts;
mod clocks;
mod consensus;
mod cuts;
mod directory;
mod disks;
mod drives;
mod http;
mod imports;
mod load;
mod operations;
mod outcomes;
mod regions;
mod retention;
mod space;
