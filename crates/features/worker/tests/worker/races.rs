//! Concurrent operations in workflows, against a host with a virtual clock.

use serde_json::{Value, json};

use crate::{assert_error, workflow};

/// Runs a workflow, and returns its steps with their times in seconds, followed by its reply, or
/// by `rejected` if it has left work behind. A step whose name starts with `flaky` fails until
/// second 10, and is retried every 4 seconds.
fn trace(body: &str) -> String {
    let helpers = "const step = name => flow.step(name, () => name)
        const after = (seconds, value) => flow.sleep(`${seconds}s`).then(() => value)";
    let mut worker = workflow(&format!("{helpers};\n{body}"));
    let seconds = |text: &Value| text.as_str().unwrap().trim_end_matches('s').parse::<u64>().unwrap();
    let (mut report, mut now, mut events) = (worker.call("f", json!(0)), 0, Vec::new());
    for _ in 0..200 {
        let until = report["wait"]["until"].as_u64();
        let response = if let Some(timers) = report["timers"].as_array() {
            json!({"due": Vec::from_iter(timers.iter().map(|it| now + seconds(it)))})
        } else if let Some(until) = until.filter(|it| *it <= now || report["step"].is_null()) {
            now = now.max(until);
            json!({"now": now})
        } else if let Some(name) = report["step"].as_str() {
            events.push(format!("{name}@{now}"));
            match name.starts_with("flaky") && now < 10 {
                true => json!({"resume": 1, "at": now + 4}),
                false => json!({"done": true, "value": name}),
            }
        } else if report["sleep"].is_string() {
            now += seconds(&report["sleep"]);
            json!({})
        } else if report["error"].is_string() {
            assert_error(&report, "was stopped");
            assert_error(&report, "shop.js:");
            assert_eq!(report["bug"], true);
            events.push(format!("rejected@{now}"));
            return events.join(" ");
        } else {
            assert!(report["log"].is_null(), "{body}: {report}");
            events.push(format!("{}@{now}", report["reply"].to_string().replace('"', "")));
            return events.join(" ");
        };
        report = worker.round_trip(response);
    }
    panic!("{body} does not end: {events:?}");
}

#[test]
fn timers_and_retries_overlap() {
    for (body, expected) in [
        ("return Promise.all([after(3, 1), after(2, 2), step('a')])", "a@0 [1,2,a]@3"),
        ("return (await Promise.allSettled([after(3), after(3)])).length", "2@3"),
        (
            "return Promise.all([step('flaky'), after(5).then(() => step('b'))])",
            "flaky@0 flaky@4 b@5 flaky@8 flaky@12 [flaky,b]@12",
        ),
    ] {
        assert_eq!(trace(body), expected, "{body}");
    }
}

#[test]
fn the_losers_of_a_race_do_not_run() {
    let pay = "const pay = async () => { await step('flaky'); return await step('charge') }";
    let timed_out = "flaky@0 flaky@4 late@5";
    for (body, expected) in [
        ("const deadline = after(5, 'late'); return Promise.race([step('a'), deadline])", "a@0 a@0"),
        ("return Promise.race([step('a'), step('b')])", "a@0 a@0"),
        ("return Promise.any([step('flaky'), step('b'), step('c')])", "flaky@0 b@0 b@0"),
        ("return Promise.any([after(1).then(() => { throw 1 }), after(2, 'b'), after(3)])", "b@2"),
        ("return Promise.race([Promise.resolve('cached'), step('a')])", "cached@0"),
        ("return Promise.race([pay(), after(5, 'late')])", timed_out),
        ("return Promise.race([pay().finally(() => 0), after(5, 'late')])", timed_out),
        ("const p = pay(); p.catch(() => 0); return Promise.race([p, after(5, 'late')])", timed_out),
        ("return Promise.race([(async () => { await 0; return pay() })(), after(5, 'late')])", timed_out),
        ("return Promise.race([(async () => { await 0; await pay() })(), after(5, 'late')])", timed_out),
        ("return Promise.race([Promise.all([pay(), after(7)]), after(5, 'late')])", timed_out),
        ("return new Promise(end => { pay().then(end); after(5, 'late').then(end) })", timed_out),
        ("await Promise.race([step('a'), after(1).then(pay)]); return after(9, 'end')", "a@0 end@9"),
        (
            "const two = async () => { const a = step('a'), b = step('b'); await a; await b }
            return Promise.race([step('first'), two()])",
            "first@0 first@0",
        ),
    ] {
        assert_eq!(trace(&format!("{pay}; {body}")), expected, "{body}");
    }
}

#[test]
fn a_loser_is_found_however_it_waits() {
    for loser in [
        "(async () => after(2).then(pay))()",
        "(async () => { await 0; await after(2); await pay() })()",
        "(async () => { await { then: end => end() }; await after(2); await pay() })()",
        "(async () => { await { then: end => after(2).then(end) }; await pay() })()",
        "({ then: end => after(2).then(pay).then(end) })",
        "({ async then(end) { await after(2); end(await pay()) } })",
        "Promise.try(async () => { await after(2); await pay() })",
        "Promise.resolve().then(() => { const wait = after(2).then(pay); return after(3).then(() => wait) })",
        "Promise.all([1, 2].map(async it => after(1 + it).then(pay)))",
        "Array.fromAsync([2], async it => { await after(it); await pay() })",
        "(async function* () { await after(2); yield await pay() })().next()",
        "(async () => { for await (const _ of [after(2)]) await pay() })()",
        "(async () => { for await (const _ of (async function* () { yield 0; yield after(2) })()) _ ?? await pay() })()",
        "new Promise(end => { (async () => { await after(2); end(await pay()) })() })",
        "new Promise(end => queueMicrotask(async () => { await after(2); end(await pay()) }))",
        "(({ promise, resolve }) => (after(2).then(pay).then(it => resolve(it)), promise))(Promise.withResolvers())",
        "(it => ((async () => { await it })(), it))(after(2).then(pay))",
    ] {
        for (race, deadline) in [("race", 1), ("any", 1), ("race", 5)] {
            let body = format!(
                "const pay = () => step('pay'), loser = {loser}
                await step('first')
                await Promise.{race}([loser, after({deadline})])
                await after(9)
                return step('end')"
            );
            let events = trace(&body);
            assert_eq!(events.contains("pay@2"), deadline == 5, "{body}: {events}");
            assert!(
                events.contains(" end@1") && (deadline == 5 || !events.contains("pay")),
                "{body}: {events}"
            );
        }
    }
}

#[test]
fn a_queue_of_the_workflows_own_runs_no_loser() {
    let queue = "let isBusy = false; const jobs = []
        const work = async () => { for (isBusy = true; jobs.length > 0; ) await jobs.shift()(); isBusy = false }
        const queued = f => {
          const { promise, resolve } = Promise.withResolvers()
          jobs.push(async () => resolve(await f()))
          if (!isBusy) work()
          return promise
        }
        const both = ['a', 'b'].map(it => queued(() => step(it)))";
    for (rest, expected) in [
        ("return Promise.all(both)", "a@0 b@0 [a,b]@0"),
        (
            "const timeout = () => new Promise((_, fail) => after(5).then(() => fail()))
            await Promise.all(both)
            return Promise.all(['c', 'd'].map(it => queued(() => Promise.race([step(it), timeout()]))))",
            "a@0 b@0 c@0 d@0 [c,d]@0",
        ),
        ("await Promise.race(both); await after(1); return both[1]", "a@0 b@1 b@1"),
        ("await Promise.race(both); await after(1); return step('c')", "a@0 c@1 rejected@1"),
        ("await Promise.race(both); return queued(() => step('c'))", "a@0 rejected@0"),
    ] {
        assert_eq!(trace(&format!("{queue}; {rest}")), expected, "{rest}");
    }
}

#[test]
fn a_race_stops_nothing_that_other_code_waits_for() {
    let slow = "const slow = async name => { await after(3); return step(name) }";
    for (body, expected) in [
        ("return Promise.all([slow('a'), Promise.race([slow('b'), after(1, 'late')])])", "a@3 [a,late]@3"),
        (
            "const a = slow('a'); slow('b'); await Promise.race([a, after(1)]); return after(4, 'end')",
            "b@3 end@5",
        ),
        (
            "await new Promise(async end => { end(await slow('a')); await slow('b') }); return after(4, 0)",
            "a@3 b@6 0@7",
        ),
        (
            "const a = slow('a'); await Promise.race([a, after(1)]); await step('warn'); return await a",
            "warn@1 a@3 a@3",
        ),
        ("await new Promise(end => after(1).then(() => (end(), slow('a')))); return after(4, 0)", "a@4 0@5"),
        (
            "const deadline = after(5, 'late')
            await Promise.race([slow('a'), deadline])
            return Promise.race([slow('b'), deadline])",
            "a@3 late@5",
        ),
        (
            "const within = async (work, seconds) => await Promise.race([work, after(seconds, 'late')])
            return Promise.all([1, 4].map(it => within(slow(`s${it}`), it)))",
            "s4@3 [late,s4]@3",
        ),
    ] {
        assert_eq!(trace(&format!("{slow}; {body}")), expected, "{body}");
    }
}

#[test]
fn a_promise_that_the_workflow_settles_itself_is_a_race() {
    for race in [
        "const { promise, resolve } = Promise.withResolvers()
        pay().then(resolve); after(1).then(() => resolve('late'))",
        "let resolve; const promise = new Promise(it => { resolve = it })
        pay().then(resolve); after(1, 'late').then(resolve)",
        "const promise = new Promise(async end => { after(1, 'late').then(end); end(await pay()) })",
    ] {
        for (seconds, expected) in [(0, "pay@0 pay@9"), (2, "late@10")] {
            let body = format!(
                "const pay = () => after({seconds}).then(() => step('pay'))
                {race}
                return after(9, await promise)"
            );
            assert_eq!(trace(&body), expected, "{body}");
        }
    }
}

#[test]
fn work_that_is_left_at_the_return_is_certainly_wanted_or_does_not_run() {
    for (body, expected) in [
        ("flow.sleep('9s'); step('a'); step('b').catch(() => 0); return 0", "a@0 b@0 0@0"),
        ("const r = [0]; after(9).then(() => { r.push(1); flow.log(1); throw 1 }); return r", "[0]@0"),
        ("return Promise.all([after(2).then(() => step('a')), Promise.reject()]).catch(() => 0)", "0@0"),
        ("after(1).then(() => after(1)).then(() => { step('a') }); return 0", "rejected@0"),
        ("['a', 'b'].forEach(async it => { await step(it) }); return 0", "rejected@0"),
        ("(async () => { for (;;) await after(1) })(); return 0", "rejected@0"),
        ("let r = 'late'; step('flaky').then(it => r = it); await after(1); return r", "flaky@0 rejected@1"),
        (
            "return new Promise(end => {
              (async () => { await after(2); end(await step('pay')) })(); after(1, 'late').then(end)
            })",
            "rejected@1",
        ),
    ] {
        assert_eq!(trace(body), expected, "{body}");
    }
}

#[test]
fn a_sequential_history_keeps_the_work_that_was_left_at_the_return() {
    let mut worker = workflow("flow.sleep('1s').then(() => flow.step('a', () => 1)).then(() => 0); return 7");
    assert_eq!(worker.call("f", json!(0)), json!({"timers": ["1s"]}));
    assert_eq!(worker.round_trip(json!({"sequential": true})), json!({"sleep": "1s"}));
    assert_eq!(worker.round_trip(json!({})), json!({"step": "a"}));
    assert_eq!(worker.round_trip(json!({"done": true})), json!({"reply": 7}));
}

#[test]
fn a_step_that_waits_for_a_response_lets_the_next_one_start() {
    let mut worker =
        workflow("return Promise.race(['a', 'b'].map(it => flow.step('get', () => flow.fetch(it))))");
    let busy = || json!({"busy": true});
    worker.call("f", json!(0));
    let mut report = worker.round_trip(json!({"due": []}));
    for (instance, url) in ["a", "b"].into_iter().enumerate() {
        assert_eq!(report, json!({"step": "get", "instance": instance, "wait": {"calls": []}}));
        assert_eq!(worker.round_trip(json!({}))["fetch"]["url"], url);
        assert_eq!(worker.round_trip(busy()), json!({"pause": true}));
        report = worker.round_trip(json!({}));
    }
    assert_eq!(report, json!({"wait": {"calls": [], "busy": true}}));
    worker.round_trip(json!({"stop": true}));

    worker.call("f", json!(0));
    worker.round_trip(json!({"due": []}));
    assert_eq!(worker.round_trip(busy())["instance"], 1);
    assert_eq!(worker.round_trip(json!({"done": true, "value": "b"})), json!({"reply": "b"}));
}

#[test]
fn calls_start_together_and_a_failed_one_is_requested_again() {
    let mut worker = workflow("await Promise.all([flow.call('x@a'), flow.call('x@b')])");
    worker.call("f", json!(0));
    assert_eq!(worker.round_trip(json!({"due": []}))["call"]["name"], "x@a");
    assert_eq!(worker.round_trip(json!({"pending": 1}))["call"]["name"], "x@b");
    assert_eq!(worker.round_trip(json!({"pending": 2})), json!({"wait": {"calls": [1, 2]}}));
    let report = worker.round_trip(json!({"call": 2, "failed": true}));
    assert_eq!(report, json!({"call": {"name": "x@b", "value": null}}));
    assert_error(&worker.round_trip(json!({"error": "down", "status": 500})), "down");
}
