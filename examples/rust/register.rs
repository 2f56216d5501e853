//! Announces a service instance for as long as it runs: `register NAME ADDRESS`.

use kvorum_client::{Client, Error, PutOptions, Session};
use kvorum_examples::{Exit, TTL, back_off, connect, terminated};

#[tokio::main]
async fn main() -> Exit {
    let (name, address) =
        std::env::args().nth(1).zip(std::env::args().nth(2)).ok_or("usage: register NAME ADDRESS")?;
    let (client, mut terminated) = (connect()?, Box::pin(terminated()?));
    loop {
        let session = tokio::select! {
            session = register(&client, &name, &address) => session,
            () = &mut terminated => return Ok(()),
        };
        let error = match session {
            Ok(session) => tokio::select! {
                // The key went with the lease, so it has to be written again.
                error = session.lost() => error,
                () = &mut terminated => return Ok(session.end().await?),
            },
            Err(error) => error,
        };
        back_off(&error).await;
    }
}

/// Writes the key with a lease, which the returned session renews.
async fn register(client: &Client, name: &str, address: &str) -> Result<Session, Error> {
    let session = client.session(TTL).await?;
    let options = PutOptions { lease: Some(session.lease()), ..Default::default() };
    client.put_with(format!("services/api/{name}"), address.to_owned(), options).await?;
    println!("registered {name}");
    Ok(session)
}
