//! Runs a WebAssembly module with wasmi. `docs/WORKERS.md` describes its interface.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::value::RawValue;
use wasmi::{
    Caller, CompilationMode, Config, Engine, Error, Extern, Instance, Linker, Memory, Module, Store,
    StoreLimits, StoreLimitsBuilder, TrapCode, TypedFunc,
};

use super::host::{Host, Settings, TOO_LARGE};
use crate::frames;

const STACK_BYTES: usize = 512 << 10;
const CALL_DEPTH_MAX: usize = 10_000;
const TABLES_MAX: usize = 4;
const TABLE_ELEMENTS_MAX: usize = 100_000;

/// Requests that reset a workflow's CPU time budget.
const BETWEEN_STEPS: [&str; 5] = ["step", "done", "sleep", "call", "finish"];
const WITHIN_STEPS: [&str; 6] = ["get", "scan", "query", "id", "secret", "fetch"];

/// The state used by the imported functions.
struct Exchange {
    host: Arc<Host>,
    limits: StoreLimits,
    /// The message that `read` returns: either the call or the latest response.
    incoming: Vec<u8>,
    /// Whether the module may send requests to the host.
    in_call: bool,
    /// The report passed to `finish`.
    last: Option<Report>,
}

/// A JSON object from the module.
struct Report {
    /// The object's text, without the braces.
    members: String,
    is_question: bool,
    is_between_steps: bool,
    is_error: bool,
}

/// An instance of the module.
struct Guest {
    store: Store<Exchange>,
    instance: Instance,
    call: TypedFunc<u32, ()>,
}

/// Loads the module and runs calls. Returns only on a fatal error, after which the process must
/// exit.
pub fn serve(host: &Arc<Host>, settings: &Settings, code: Vec<u8>) -> Result<!, String> {
    let explain = |error: Error| match error.as_trap_code() {
        Some(TrapCode::GrowthOperationLimited) => format!("{}.wasm: {}", settings.name, settings.too_big()),
        _ => format!("{}.wasm: {error}", settings.name),
    };
    host.start_compiling();
    let mut config = Config::default();
    // Compile eagerly, so that a function that is too costly to compile fails the deployment rather
    // than a later call.
    config.compilation_mode(CompilationMode::Eager).ignore_custom_sections(true);
    config.set_max_recursion_depth(CALL_DEPTH_MAX).set_max_stack_height(STACK_BYTES);
    let engine = Engine::new(&config);
    let module = Module::new(&engine, code).map_err(explain)?;
    let linker = imports(&engine).map_err(explain)?;
    let start = || Guest::start(host, settings, &linker, &module).map_err(explain);

    host.start_clock();
    let mut first = start()?;
    host.announce(&first.manifest().map_err(explain)?)?;
    let mut kept = Some(first);
    loop {
        let call = host.next_call();
        let mut guest = kept.take().map_or_else(start, Ok)?;
        let length = call.len() as u32;
        let exchange = guest.store.data_mut();
        (exchange.incoming, exchange.in_call) = (call, true);
        let outcome = guest.call.call(&mut guest.store, length);
        match (outcome, guest.store.data_mut().last.take()) {
            (Ok(()), Some(report)) => {
                host.finish(&report.members);
                kept = Some(guest);
            }
            (Ok(()), None) => host.fail(&explain(Error::new("skein_call returned without calling `finish`"))),
            // Prefer the error reported by the module's panic handler, which is more informative
            // than the subsequent WebAssembly trap.
            (Err(_), Some(report)) if report.is_error => host.finish(&report.members),
            (Err(error), _) if error.as_trap_code() == Some(TrapCode::GrowthOperationLimited) => {
                return Err(explain(error));
            }
            (Err(error), _) => host.fail(&explain(error)),
        }
    }
}

impl Guest {
    fn start(
        host: &Arc<Host>,
        settings: &Settings,
        linker: &Linker<Exchange>,
        module: &Module,
    ) -> Result<Guest, Error> {
        let limits = StoreLimitsBuilder::new()
            .memories(1)
            .memory_size(settings.memory_bytes)
            .tables(TABLES_MAX)
            .table_elements(TABLE_ELEMENTS_MAX)
            .trap_on_grow_failure(true)
            .build();
        let exchange =
            Exchange { host: host.clone(), limits, incoming: Vec::new(), in_call: false, last: None };
        let mut store = Store::new(module.engine(), exchange);
        store.limiter(|exchange| &mut exchange.limits);
        let instance = linker.instantiate_and_start(&mut store, module)?;
        let call = instance.get_typed_func(&store, "skein_call");
        let call = call.map_err(|_| Error::new("the module must export the function skein_call(i32)"))?;
        Ok(Guest { store, instance, call })
    }

    fn manifest(&mut self) -> Result<String, Error> {
        let describe = self.instance.get_typed_func::<(), ()>(&self.store, "skein_manifest");
        let describe =
            describe.map_err(|_| Error::new("the module must export the function skein_manifest()"))?;
        describe.call(&mut self.store, ())?;
        let manifest = self.store.data_mut().last.take();
        let manifest =
            manifest.ok_or_else(|| Error::new("skein_manifest returned without calling `finish`"))?;
        Ok(format!("{{{}}}", manifest.members))
    }
}

fn imports(engine: &Engine) -> Result<Linker<Exchange>, Error> {
    let mut linker = Linker::new(engine);
    linker.func_wrap("skein", "read", read)?;
    linker.func_wrap("skein", "ask", ask)?;
    linker.func_wrap("skein", "finish", finish)?;
    Ok(linker)
}

fn read(mut caller: Caller<'_, Exchange>, address: u32) -> Result<(), Error> {
    let (memory, exchange) = memory(&caller)?.data_and_store_mut(&mut caller);
    let place = memory.get_mut(address as usize..).and_then(|it| it.get_mut(..exchange.incoming.len()));
    place.ok_or(TrapCode::MemoryOutOfBounds)?.copy_from_slice(&exchange.incoming);
    Ok(())
}

fn ask(mut caller: Caller<'_, Exchange>, address: u32, length: u32) -> Result<u32, Error> {
    let report = report(&caller, address, length)?;
    let exchange = caller.data_mut();
    // Only requests may be sent here. The host would treat any other report as the end of the call,
    // and respond with the next call.
    if !report.is_question || !exchange.in_call || exchange.last.is_some() {
        return Err(Error::new(
            "`ask` requires a request, and can be used only during a call, before `finish`",
        ));
    }
    let response = exchange.host.ask(&report.members).map_err(Error::new)?;
    if report.is_between_steps && response.is_some() {
        exchange.host.start_clock();
    }
    exchange.incoming = response.unwrap_or_else(|| br#"{"stop":true}"#.to_vec());
    Ok(exchange.incoming.len() as u32)
}

fn finish(mut caller: Caller<'_, Exchange>, address: u32, length: u32) -> Result<(), Error> {
    let report = report(&caller, address, length)?;
    if report.is_question {
        return Err(Error::new("the report passed to `finish` must not contain a request"));
    }
    caller.data_mut().last = Some(report);
    Ok(())
}

fn memory(caller: &Caller<'_, Exchange>) -> Result<Memory, Error> {
    let memory = caller.get_export("memory").and_then(Extern::into_memory);
    memory.ok_or_else(|| Error::new("the module must export its memory as `memory`"))
}

fn report(caller: &Caller<'_, Exchange>, address: u32, length: u32) -> Result<Report, Error> {
    if frames::BYTES_MAX < length as usize {
        return Err(Error::new(TOO_LARGE));
    }
    let bytes = memory(caller)?.data(caller).get(address as usize..);
    let bytes = bytes.and_then(|it| it.get(..length as usize)).ok_or(TrapCode::MemoryOutOfBounds)?;
    let malformed =
        |error: &dyn std::fmt::Display| Error::new(format!("the report is not a JSON object: {error}"));
    let text = str::from_utf8(bytes).map_err(|error| malformed(&error))?.trim_ascii();
    let object: BTreeMap<String, &RawValue> =
        serde_json::from_str(text).map_err(|error| malformed(&error))?;
    let has = |name: &&str| {
        object.get(*name).is_some_and(|value| match *name {
            "finish" => value.get() == "true",
            _ => value.get() != "null",
        })
    };
    let is_between_steps = BETWEEN_STEPS.iter().any(has);
    Ok(Report {
        members: text[1..text.len() - 1].to_owned(),
        is_question: is_between_steps || WITHIN_STEPS.iter().any(has),
        is_between_steps,
        is_error: has(&"error"),
    })
}
