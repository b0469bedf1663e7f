//! Creates a table, calls an app and takes a lock, as in the README. The server must have the table
//! `locks`, and an app `shop` whose handler `order` returns a number.

use skein_client::{Client, Config, Index, Table, TableOptions, json};
use std::time::Duration;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::connect(Config::new(["localhost:7070"])).await?;

    let indexes = vec![Index::unique("email", "/email")];
    let options = TableOptions { indexes, exist_ok: true, ..TableOptions::default() };
    let users = client.create_table("users", options).await?;
    client.create_index(&users, Index::new("city", "/address/city")).await?;

    let left: u32 = client.call("shop", "order", json("apples")?).await?.json()?;

    let (ttl, timeout) = (Duration::from_secs(30), Duration::from_secs(5));
    let lock = client.lock(&Table::named("locks"), "report", ttl, timeout).await?;
    println!("{left} left; fencing token {}", lock.token());
    lock.release().await?;
    Ok(())
}
