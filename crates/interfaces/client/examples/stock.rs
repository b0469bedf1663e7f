//! Takes an apple from stock if any is left, even if many clients do the same at once.

use skein_client::{Client, Config, Error, Table, json};

/// Connects to the cell that has a peer at this address. Returns the number of apples before.
pub async fn take_an_apple(address: &str) -> Result<u32, Error> {
    let client = Client::connect(Config::new([address])).await?;
    let stock = Table::named("stock");
    let left = client
        .transaction(async |tx| {
            let left: u32 = tx.get(&stock, "apples").await?.json()?.unwrap_or(0);
            if 0 < left {
                tx.put(&stock, "apples", json(&(left - 1))?);
            }
            Ok::<_, Error>(left)
        })
        .await?;
    Ok(left)
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    println!("there were {} apples", take_an_apple("localhost:7070").await?);
    Ok(())
}
