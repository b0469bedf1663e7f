//! Requests to the admin port, and the errors that commands report for them.

use crate::args::AdminArgs;
use crate::client::{Answer, Call, Connection, Target};
use crate::error::{CliError, Exit};
use serde::de::DeserializeOwned;

/// Creates a connection to the admin port given in the arguments. The connection is opened on first
/// use.
pub fn connection(admin: &AdminArgs, what: &str) -> Result<Connection, CliError> {
    let target: Target = admin.admin_url.parse().map_err(|e| CliError::new(Exit::Config, what).because(e))?;
    Ok(Connection::new(target))
}

/// The error message for a server that did not respond.
pub fn unreachable(admin: &AdminArgs, what: &str, error: &(dyn std::error::Error + 'static)) -> CliError {
    CliError::new(Exit::Failed, what).because_of(error).next(format!(
        "check that {} is the admin port of a running server; --admin-url selects another one",
        admin.admin_url
    ))
}

/// Sends a request to the admin port, and treats a rejection as an error.
pub async fn request(
    admin: &mut Connection,
    args: &AdminArgs,
    what: &str,
    call: Call,
) -> Result<Answer, CliError> {
    let answer = admin.call(call).await.map_err(|e| unreachable(args, what, &e))?;
    if answer.status.is_success() {
        return Ok(answer);
    }
    Err(CliError::new(Exit::Failed, what).because(answer.explanation()))
}

/// Parses a JSON response.
pub fn parse<T: DeserializeOwned>(answer: &Answer, what: &str) -> Result<T, CliError> {
    serde_json::from_slice(&answer.body).map_err(|e| {
        CliError::new(Exit::Failed, what)
            .because(format!("the server's response has an unknown form: {e}"))
            .next("use a skein binary of the same release as the server")
    })
}
