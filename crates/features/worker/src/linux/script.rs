//! Runs a JavaScript module with QuickJS. `prelude.js` defines the objects that are exposed to
//! handlers.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use rquickjs::promise::{PromiseHookType, PromiseState};
use rquickjs::{
    Coerced, Context, Ctx, Error, Exception, FromJs, Function, IntoJs, Module, Object, Runtime, Value,
};

use super::globals;
use super::host::{Host, Settings};
use super::stack::StackFormatter;

const STACK_BYTES: usize = 512 << 10;

/// Loads the module and runs calls. Returns only on a fatal error, after which the process must
/// exit.
pub fn serve(host: &Arc<Host>, settings: &Settings, code: Vec<u8>) -> Result<!, String> {
    let file = format!("{}.js", settings.name);
    let formatter = match str::from_utf8(&code) {
        Ok(text) if !code.contains(&0) => StackFormatter::new(file, text),
        _ => return Err(format!("{file}: the code is neither WebAssembly nor UTF-8 text")),
    };
    let broken = |error: Error| format!("QuickJS cannot start: {error}");
    let runtime = Runtime::new().map_err(broken)?;
    let context = Context::full(&runtime).map_err(broken)?;
    runtime.set_memory_limit(settings.memory_bytes.max(1));
    runtime.set_max_stack_size(STACK_BYTES);
    let interrupted = Rc::new(Cell::new(false));
    let (clock, flag) = (host.clone(), interrupted.clone());
    runtime.set_interrupt_handler(Some(Box::new(move || {
        flag.set(flag.get() || clock.is_overdue(Duration::ZERO));
        flag.get()
    })));
    runtime.set_host_promise_rejection_tracker(Some(Box::new(track_rejection)));
    runtime.set_promise_hook(Some(Box::new(observe_promise)));
    context.with(|ctx| {
        let script = Script { ctx, host, settings, formatter, interrupted };
        // Freeing a full or inconsistent heap is slow and pointless.
        let Err(error) = script.serve(code);
        host.give_up(&error)
    })
}

/// Calls the prelude's `trackRejection`, which is stored as the context's user data.
fn track_rejection<'js>(ctx: Ctx<'js>, promise: Value<'js>, reason: Value<'js>, handled: bool) {
    if let Some(track) = ctx.userdata::<Function<'js>>()
        && track.call::<_, ()>((promise, reason, handled)).is_err()
    {
        ctx.catch();
    }
}

/// Calls `observe` in `races.js`, whose exports are stored as the context's user data if the app
/// has workflows.
fn observe_promise<'js>(ctx: Ctx<'js>, event: PromiseHookType, promise: Value<'js>, _parent: Value<'js>) {
    let event = match event {
        PromiseHookType::Init => 0,
        PromiseHookType::Before => 1,
        PromiseHookType::After => 2,
        PromiseHookType::Resolve => 3,
    };
    if let Some(races) = ctx.userdata::<Object<'js>>()
        && races.get("observe").and_then(|it: Function<'js>| it.call::<_, ()>((event, promise))).is_err()
    {
        ctx.catch();
    }
}

/// Whether JSON text may have a number of 2⁵³ or more, or one that JavaScript spells differently.
fn may_have_unusual_number(json: &[u8]) -> bool {
    let is_unusual = |text: &str| {
        let has_zeros = text.contains('.') && (text.ends_with('0') || text.contains("0.000000"));
        let is_respelled = has_zeros || text == "-0" || text.contains(['e', 'E']);
        text.parse().is_ok_and(|it: f64| is_respelled || it.abs() >= 9_007_199_254_740_992.0)
    };
    json.split(|it| matches!(it, b',' | b':' | b'[' | b']' | b'}' | b' ' | b'\t' | b'\r' | b'\n'))
        .filter(|token| matches!(token, [b'-' | b'0'..=b'9', _, ..]))
        .any(|token| str::from_utf8(token).is_ok_and(is_unusual))
}

/// Parses a message from the host. If a number may not survive that and being written back, the
/// prelude gets the text instead.
fn parse_message<'js>(ctx: &Ctx<'js>, message: Vec<u8>) -> rquickjs::Result<Value<'js>> {
    match skein_json::has_long_number(&message) || may_have_unusual_number(&message) {
        true => String::from_utf8_lossy(&message).as_ref().into_js(ctx),
        false => ctx.json_parse(message),
    }
}

/// The reason that a call failed.
struct Failure {
    kind: FailureKind,
    text: String,
    /// The stack trace as QuickJS wrote it.
    stack: String,
}

enum FailureKind {
    /// The status, and the unique index that was violated.
    Refused(u16, Option<String>),
    Thrown,
    /// A programming error, which a retry will not cure.
    Bug,
    /// The state of the script cannot be trusted any more.
    Fatal,
}

struct Script<'a, 'js> {
    ctx: Ctx<'js>,
    host: &'a Arc<Host>,
    settings: &'a Settings,
    formatter: StackFormatter,
    interrupted: Rc<Cell<bool>>,
}

/// The prelude functions that drive a call.
struct Driver<'js> {
    begin: Function<'js>,
    advance: Function<'js>,
    is_bug: Function<'js>,
    close: Function<'js>,
}

impl<'js> Script<'_, 'js> {
    fn serve(&self, code: Vec<u8>) -> Result<!, String> {
        let fatal = |error| self.format(&self.explain(error, None));
        let (driver, manifest) = self.load(code).map_err(fatal)?;
        self.check_time()?;
        self.host.announce(&manifest)?;
        loop {
            let outcome = self.call(&driver, self.host.next_call());
            let outcome = outcome.map_err(|error| self.explain(error, Some(&driver.is_bug)));
            if let Err(failure @ Failure { kind: FailureKind::Fatal, .. }) = &outcome {
                return Err(self.format(failure));
            }
            // Run any callbacks left over from the call. They no longer have access to `db` or
            // `flow`.
            driver.close.call::<_, ()>(()).and_then(|()| self.run_jobs()).map_err(fatal)?;
            self.check_time()?;
            match outcome {
                Ok(members) => self.host.finish(&members),
                Err(failure) => match failure.kind {
                    FailureKind::Refused(status, index) => self.host.refuse(status, &failure.text, index),
                    FailureKind::Bug => self.host.fail_with_bug(&self.format(&failure)),
                    FailureKind::Thrown | FailureKind::Fatal => self.host.fail(&self.format(&failure)),
                },
            }
        }
    }

    /// Returns the text of an error report. Decoding the source map has its own CPU time budget, so
    /// the script must not run again before the report is sent.
    fn format(&self, failure: &Failure) -> String {
        self.host.start_compiling();
        self.formatter.format(&failure.text, &failure.stack)
    }

    /// Checks the CPU time limit explicitly, because some built-in functions hide an interruption
    /// by turning it into a rejected promise.
    fn check_time(&self) -> Result<(), String> {
        if self.interrupted.get() {
            Err(format!("{}: {}", self.formatter.file, self.settings.too_slow()))
        } else {
            Ok(())
        }
    }

    fn load(&self, code: Vec<u8>) -> rquickjs::Result<(Driver<'js>, String)> {
        self.host.start_compiling();
        // Apps cannot import this module, because QuickJS strips a leading `./` before resolving an
        // import.
        let (prelude, _) =
            Module::declare(self.ctx.clone(), "./<skein>", include_str!("prelude.js"))?.eval()?;
        prelude.get::<_, Function>("connect")?.call::<_, ()>((self.natives()?,))?;
        self.ctx.store_userdata(prelude.get::<_, Function>("trackRejection")?).map_err(|_| Error::Unknown)?;
        globals::declare_crypto(self.ctx.clone(), prelude.get("library")?)?;
        let module = Module::declare(self.ctx.clone(), self.formatter.file.as_str(), code)?;
        self.host.start_clock();
        let (module, evaluated) = module.eval()?;
        evaluated.finish::<()>()?;
        let manifest = prelude.get::<_, Function>("describe")?.call((module.namespace()?,))?;
        self.run_jobs()?;
        let driver = Driver {
            begin: prelude.get("begin")?,
            advance: prelude.get("advance")?,
            is_bug: prelude.get("isBug")?,
            close: prelude.get("close")?,
        };
        Ok((driver, manifest))
    }

    /// The native functions that the prelude uses to call the host. They are not visible to the
    /// app.
    fn natives(&self) -> rquickjs::Result<Object<'js>> {
        let ctx = || self.ctx.clone();
        let natives = Object::new(ctx())?;
        let host = self.host.clone();
        let add = move |ctx: Ctx<'js>, list: usize, item: String| {
            host.add(list, &item).map_err(|error| Exception::throw_range(&ctx, error))
        };
        natives.set("add", Function::new(ctx(), add)?)?;
        let host = self.host.clone();
        let ask = move |ctx: Ctx<'js>, members: String| match host.ask(&members) {
            Ok(Some(response)) => parse_message(&ctx, response),
            Ok(None) => Ok(Value::new_undefined(ctx)),
            Err(error) => Err(Exception::throw_range(&ctx, error)),
        };
        natives.set("ask", Function::new(ctx(), ask)?)?;
        let host = self.host.clone();
        let log = move |line: rquickjs::String<'js>| line.to_string_lossy().map(|line| host.log(&line));
        natives.set("log", Function::new(ctx(), log)?)?;
        let host = self.host.clone();
        natives.set("startClock", Function::new(ctx(), move || host.start_clock())?)?;
        let encode =
            |text: rquickjs::String<'js>| text.to_string_lossy().map(|it| BASE64_STANDARD.encode(it));
        natives.set("encodeText", Function::new(ctx(), encode)?)?;
        let decode = |base64: String| String::from_utf8(BASE64_STANDARD.decode(base64).ok()?).ok();
        natives.set("decodeText", Function::new(ctx(), decode)?)?;
        let is_pending = |value: Value<'js>| value.as_promise().map(|it| it.state() == PromiseState::Pending);
        natives.set("isPending", Function::new(ctx(), is_pending)?)?;
        let observe = |ctx: Ctx<'js>, races: Object<'js>| {
            ctx.store_userdata(races).map(drop).map_err(|_| Error::Unknown)
        };
        natives.set("observePromises", Function::new(ctx(), observe)?)?;
        natives.set("load", Function::new(ctx(), globals::load)?)?;
        natives.set("compute", Function::new(ctx(), globals::compute)?)?;
        Ok(natives)
    }

    /// Runs a call, and returns the JSON fields of its final report.
    fn call(&self, driver: &Driver<'js>, call: Vec<u8>) -> rquickjs::Result<String> {
        let mut members: Option<String> = driver.begin.call((parse_message(&self.ctx, call)?,))?;
        // Each iteration sends a request to the host, or ends a step.
        loop {
            if let Some(members) = members {
                return Ok(members);
            }
            self.run_jobs()?;
            members = driver.advance.call(())?;
        }
    }

    /// Runs promise callbacks until the queue is empty or a callback throws.
    fn run_jobs(&self) -> rquickjs::Result<()> {
        match self.ctx.drain_jobs() {
            Ok(()) => Ok(()),
            Err(error) => Err(self.ctx.throw(error.into_value(&self.ctx)?)),
        }
    }

    /// Takes the pending exception, and classifies it.
    fn explain(&self, error: Error, is_bug: Option<&Function<'js>>) -> Failure {
        let text = match error {
            Error::Exception => {
                let thrown = self.ctx.catch();
                let stack = self.property::<String>(&thrown, "stack").unwrap_or_default();
                let (kind, text) = self.classify(thrown, is_bug);
                return Failure { kind, text, stack };
            }
            Error::WouldBlock => "top-level code awaits a promise that never settles".to_owned(),
            Error::Allocation => self.settings.too_big(),
            other => other.to_string(),
        };
        Failure { kind: FailureKind::Fatal, text, stack: String::new() }
    }

    fn classify(&self, thrown: Value<'js>, is_bug: Option<&Function<'js>>) -> (FailureKind, String) {
        if self.interrupted.get() {
            return (FailureKind::Fatal, self.settings.too_slow());
        }
        let message = self.property::<String>(&thrown, "message");
        // QuickJS throws `null` if it cannot allocate an error object.
        if thrown.is_null() || message.as_ref().is_some_and(|it| it.starts_with("out of memory")) {
            return (FailureKind::Fatal, self.settings.too_big());
        }
        if self.property::<String>(&thrown, "name").is_some_and(|name| name == "Refusal")
            && let Some(status @ 400..500) = self.property(&thrown, "status")
        {
            let index = self.property(&thrown, "index");
            return (FailureKind::Refused(status, index), message.unwrap_or_default());
        }
        let bug = is_bug.and_then(|it| self.quietly(it.call((thrown.clone(),)))) == Some(true);
        // QuickJS does not count a `DOMException` as an error, but it has a stack.
        let is_error = thrown.is_error() || self.property::<String>(&thrown, "stack").is_some();
        let text = if thrown.is_object() && !is_error {
            self.ctx.json_stringify(thrown)
        } else {
            Coerced::<rquickjs::String>::from_js(&self.ctx, thrown).map(|text| Some(text.0))
        };
        let text = self.quietly(text).flatten().and_then(|text| self.quietly(text.to_string_lossy()));
        let text = text.as_deref().unwrap_or("an exception without a message");
        (if bug { FailureKind::Bug } else { FailureKind::Thrown }, [text, advice(text)].concat())
    }

    fn property<T: FromJs<'js>>(&self, value: &Value<'js>, name: &str) -> Option<T> {
        self.quietly(value.as_object()?.get(name))
    }

    /// Discards any exception. This is needed because getters on a thrown object can themselves
    /// throw.
    fn quietly<T>(&self, result: rquickjs::Result<T>) -> Option<T> {
        result.inspect_err(|_| drop(self.ctx.catch())).ok()
    }
}

/// Suggests a replacement for a missing global. Defining functions that throw would mislead
/// libraries that test for these globals.
fn advice(error: &str) -> &'static str {
    match error.strip_circumfix("ReferenceError: ", " is not defined") {
        Some("fetch") => "; in an async handler, use await flow.step(name, () => flow.fetch(url))",
        Some("setTimeout" | "setInterval") => {
            r#"; use await flow.sleep("1s") in an async handler, or db.emit(name, data, {in: "1s"})"#
        }
        _ => "",
    }
}
