//! The request and response bodies of geo-replication (replication between cells).

pub mod checks;
pub mod document;
pub mod listings;
pub mod status;
pub mod survey;
