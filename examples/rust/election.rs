//! Campaigns to be the scheduler: `election NAME`.

use kvorum_client::{Error, Session};
use kvorum_examples::{Exit, TTL, back_off, connect, terminated};

#[tokio::main]
async fn main() -> Exit {
    let name = std::env::args().nth(1).ok_or("usage: election NAME")?;
    let (client, mut terminated) = (connect()?, Box::pin(terminated()?));
    loop {
        let session = tokio::select! {
            session = client.session(TTL) => session,
            () = &mut terminated => return Ok(()),
        };
        let error = match session {
            Ok(session) => tokio::select! {
                error = lead(&session, &name) => error,
                // Revoking the lease lets the next candidate take over at once.
                () = &mut terminated => return Ok(session.end().await?),
            },
            Err(error) => error,
        };
        back_off(&error).await;
    }
}

/// Waits for its turn, and leads until its key or its lease is lost.
async fn lead(session: &Session, name: &str) -> Error {
    let won = match session.elect("election/scheduler", name.to_owned()).await {
        Ok(won) => won,
        Err(error) => return error,
    };
    let _term = Term(name);
    // Send the token with everything that the leader does. A paused process does not know that it has been replaced.
    println!("{name} leads with token {}", won.revision);
    // Replace this with your own work, and stop it when the leadership is lost.
    session.ownership_lost(&won).await.into()
}

/// Stops the leader's work when dropped, also on a signal.
struct Term<'a>(&'a str);

impl Drop for Term<'_> {
    fn drop(&mut self) {
        println!("{} stepped down", self.0);
    }
}
