//! Requests to the admin port, and the errors that commands report for them.

use crate::args::AdminArgs;
use crate::client::{Call, Connection, HttpResponse, Target};
use crate::error::{CliError, Exit};
use serde::de::DeserializeOwned;

/// Creates a connection to the admin port of the server given by `--url`. The port is discovered,
/// and the connection is opened, on first use.
pub fn connection(admin: &AdminArgs, what: &str) -> Result<Connection, CliError> {
    let target: Target = admin.admin_url.parse().map_err(|e| CliError::new(Exit::Config, what).because(e))?;
    Ok(Connection::new(target.for_admin()))
}

/// The error message for a server that did not respond.
pub fn unreachable(admin: &AdminArgs, what: &str, error: &(dyn std::error::Error + 'static)) -> CliError {
    CliError::new(Exit::Failed, what).because_of(error).next(format!(
        "check that a server is running at {}, or select another server with --url",
        admin.admin_url
    ))
}

/// Sends a request to the admin port, and treats a rejection as an error.
pub async fn request(
    admin: &mut Connection,
    args: &AdminArgs,
    what: &str,
    call: Call,
) -> Result<HttpResponse, CliError> {
    let response = admin.call(call).await.map_err(|e| unreachable(args, what, &e))?;
    if response.status.is_success() {
        return Ok(response);
    }
    Err(CliError::new(Exit::Failed, what).because(response.explanation()))
}

/// Parses a JSON response.
pub fn parse<T: DeserializeOwned>(response: &HttpResponse, what: &str) -> Result<T, CliError> {
    serde_json::from_slice(&response.body).map_err(|e| {
        CliError::new(Exit::Failed, what)
            .because(format!("cannot parse the server's response: {e}"))
            .next("use a skein binary of the same release as the server")
    })
}
