//! The implementation of the WebAssembly exports that `app!` generates. Apps do not use this module
//! themselves.

use std::sync::Once;

use serde_json::Value;
pub use serde_json::json;

use crate::{Db, Pack, Refused, Unpack, imports, refuse};

/// A handler that takes the call message and returns a packed result.
pub type Handler = fn(&Value, &mut Db) -> Result<Value, Refused>;

/// Sends the app's manifest, which lists its handlers and settings, to the worker.
pub fn manifest(handlers: &[&str], settings: Value) {
    imports::finish(&describe(handlers, settings).unwrap_or_else(|error| json!({ "error": error })));
}

fn describe(handlers: &[&str], mut settings: Value) -> Result<Value, String> {
    let mut names = settings.as_object().into_iter().flatten().map(|(name, _)| name.as_str());
    if let Some(name) = names.find(|name| !["table", "on", "allow", "limits"].contains(name)) {
        return Err(format!("`app!` accepts `table`, `on`, `allow` and `limits`, not `{name}`"));
    }
    let given = match settings["on"].take() {
        Value::Null => serde_json::Map::new(),
        Value::Object(given) => given,
        _ => return Err(r#"`on` must be an object such as { "count": "every 1h" }"#.to_owned()),
    };
    let mut on: Value = handlers.iter().map(|name| (*name, json!([]))).collect();
    for (name, sources) in given {
        let list = on.get_mut(&name).ok_or_else(|| format!("`on` names {name}, which is not a handler"))?;
        *list = if sources.is_array() { sources } else { json!([sources]) };
    }
    (settings["on"], settings["workflows"]) = (on, json!([]));
    Ok(settings)
}

/// Runs a call. `length` is the size of the call message in bytes.
pub fn call(length: usize, handlers: &[(&str, Handler)]) {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        std::panic::set_hook(Box::new(|panic| imports::finish(&json!({ "error": panic.to_string() }))));
    });
    let call = imports::read(length);
    let mut db = Db::new(&call);
    let outcome = match handlers.iter().find(|(name, _)| call["handler"] == *name) {
        Some((_, handler)) => handler(&call, &mut db),
        None => Err(Refused::error(format_args!("the app has no handler {}", call["handler"]))),
    };
    imports::finish(&db.conclude(outcome));
}

/// Runs a handler on a call message.
pub fn run<D: Unpack, R: Pack>(
    handler: fn(D, &mut Db) -> Result<R, Refused>,
    call: &Value,
    db: &mut Db,
) -> Result<Value, Refused> {
    let data = D::unpack(call)
        .map_err(|error| refuse(400, format_args!("the input does not match the handler's type: {error}")))?;
    handler(data, db)?.pack()
}
