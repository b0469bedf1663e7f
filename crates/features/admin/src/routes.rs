//! The administration and monitoring routes.

use crate::{
    access, atlas, audit, catalog_keys, drives, health, jobs, monitor, openapi, peers, schema, status, table,
    tables, topology,
};
use skein_model::access::Action::{Access, Observe, Operate, Schema};
use skein_server::handlers::table_names::in_path;
use skein_server::http::problem::Answer;
use skein_server::http::reply::{JSON, whole};
use skein_server::route::Verb::{Delete, Patch, Post, Put};
use skein_server::route::{
    ADMIN, BOTH, DATA, IF_ABSENT, IF_MATCH, IF_NONE_MATCH, LIMIT, Needs, PREFIX, Parameter, Port, READ,
    Request, Route, TABLE,
};

const SEE: Needs = Needs::OneOf(&[Observe]);
const SEE_TABLES: Needs = Needs::OneOf(&[Observe, Schema]);
const SCHEMA: Needs = Needs::OneOf(&[Schema]);
const OPERATE: Needs = Needs::OneOf(&[Operate]);
const ACCESS: Needs = Needs::OneOf(&[Access]);
const KNOWN: (u16, &str) = (304, "The version is the one known.");
const VERSIONED_TEXT: &[(u16, &str)] = &[(200, "The text; ETag is its version."), KNOWN];

const CATALOG_KEY: Parameter =
    Parameter::path("catalogKey", "The key, UTF-8, percent-encoded once; a slash is %2F.");
const LOCAL: Parameter = Parameter::query("local", "true: what a member of the catalog has at hand will do.");
const WATCH_KEY: Parameter =
    Parameter::query("watch", "Wait until the key is at another version than this; 0: has no value.");
const TIMEOUT: Parameter = Parameter::query("timeout", "How long to watch, such as 30s; at most 60s.");
const AFTER_KEY: Parameter = Parameter::query("after", "Only keys after this one.");
const SLICE: Parameter = Parameter::query("slice", "Which of nslices shares of the table.");
const NSLICES: Parameter =
    Parameter::query("nslices", "Into how many shares the table is cut: a power of two.");
const NOW: Parameter =
    Parameter::query("now", "Delete the history, too, and free the space. Needs no value.");
const COUNT: Parameter = Parameter::query("count", "Count the rows of large tables, too. Needs no value.");
const AS: Parameter = Parameter::query("as", "Another name for the table.");
const JOBS_HOST: Parameter = Parameter::query("host", "Only this peer.");
const OF: Parameter = Parameter::query("of", "The names of categories or series, separated by commas.");
const HOST: Parameter = Parameter::query("host", "The peer that is meant, if not this one.");
const SPAN: Parameter = Parameter::query("span", "1h or 24h.");
const AFTER_TIME: Parameter = Parameter::query("after", "Only lines after this time.");
const FACT: Parameter = Parameter::path("fact", "The fact's name, such as temperature.");
const EXPIRES_IN: Parameter = Parameter::header("Expires-In", "How long it lasts, such as 60 or 5m.");
const REVOKE: Parameter = Parameter::query("revoke", "Also reject the host ID for good. Needs no value.");
const CATEGORY: Parameter = Parameter::path("category", "The category's name.");
const REQUIRED_HOST: Parameter = Parameter::query("host", "The host's ID.").required();
const KEEP_HOST: Parameter =
    Parameter::query("keep", "The hosts whose writes stay in a conflict, separated by commas.");
const REQUIRED_PLAN: Parameter = Parameter::query("plan", "The ID of the confirmed plan.").required();
const TOKEN_ID: Parameter = Parameter::query("id", "The ID of a token.");
const USER: Parameter = Parameter::query("user", "The name of a user.");
const PLAIN: &str = "text/plain";

/// This crate's entries in the route table.
pub(crate) fn routes() -> Vec<Route> {
    let routes = [
        Route::new(BOTH, READ, &["/catalog/{catalogKey}"], Needs::User, |r| {
            Box::pin(catalog_keys::get(r.view, r.name, r.query, r.headers))
        })
        .summary("Read a key of the catalog, or wait until it changes.")
        .parameters(&[CATALOG_KEY, LOCAL, WATCH_KEY, TIMEOUT, IF_MATCH, IF_NONE_MATCH])
        .responses(&[
            (200, "The value, as it was stored; ETag is its version."),
            (304, "The version is the one known, or nothing changed while it was watched."),
        ])
        .label("catalog-key")
        .shows_values(),
        Route::new(BOTH, &[Put], &["/catalog/{catalogKey}"], Needs::User, |r| {
            Box::pin(catalog_keys::put(r.view, r.name, r.headers, r.body))
        })
        .summary("Write a key of the catalog.")
        .parameters(&[CATALOG_KEY, IF_MATCH, IF_ABSENT])
        .body(JSON, "Value")
        .responses(&[(200, "Written; ETag is the key's new version.")])
        .returns_nothing()
        .label("catalog-key")
        .shows_values(),
        Route::new(BOTH, &[Delete], &["/catalog/{catalogKey}"], Needs::User, |r| {
            Box::pin(catalog_keys::delete(r.view, r.name, r.headers))
        })
        .summary("Remove a key of the catalog.")
        .parameters(&[CATALOG_KEY, IF_MATCH])
        .responses(&[(200, "The key has no value now.")])
        .returns_nothing()
        .label("catalog-key")
        .shows_values(),
        Route::new(BOTH, READ, &["/catalog"], Needs::User, |r| {
            Box::pin(catalog_keys::list(r.view, r.path, r.query))
        })
        .summary("List keys of the catalog.")
        .parameters(&[PREFIX, AFTER_KEY, LIMIT, LOCAL])
        .responses(&[(200, "Keys, versions and values in key order; Link leads to the next page.")])
        .returns(JSON, "Keys")
        .shows_values(),
        Route::new(BOTH, READ, &["/flock"], Needs::User, |r| Box::pin(topology::topology(r.view, r.headers)))
            .summary("The catalog's members, the leader of each cohort, and the addresses of the peers.")
            .parameters(&[IF_NONE_MATCH])
            .responses(&[(200, "Done."), (304, "Nothing but the commit index has changed.")])
            .refreshes_catalog(),
        Route::new(DATA, READ, &["/peers"], Needs::User, |r| {
            Box::pin(async move { atlas::peers(r.view, r.query, true) })
        })
        .summary("The peers that store part of a slice.")
        .parameters(&[SLICE, NSLICES])
        .returns(JSON, "Peers")
        .refreshes_catalog(),
        Route::new(DATA, READ, &["/hosts"], Needs::User, |r| {
            Box::pin(async move { atlas::peers(r.view, r.query, false) })
        })
        .summary("The peers that store part of a slice.")
        .parameters(&[SLICE, NSLICES])
        .returns(JSON, "Peers")
        .refreshes_catalog(),
        Route::new(ADMIN, READ, &["/admin/schema", "/admin/treode/schema"], SEE_TABLES, |r| {
            Box::pin(async move { schema::get(r.view, r.headers) })
        })
        .summary("The schema, as it was put.")
        .parameters(&[IF_NONE_MATCH])
        .responses(VERSIONED_TEXT)
        .returns(PLAIN, "Text")
        .refreshes_catalog(),
        Route::new(ADMIN, &[Put], &["/admin/schema", "/admin/treode/schema"], SCHEMA, |r| {
            Box::pin(schema::put(r.view, r.path, r.headers, r.body))
        })
        .summary("Replace the schema.")
        .parameters(&[IF_MATCH, IF_ABSENT])
        .body(PLAIN, "Text")
        .responses(&[
            (200, "In force; ETag is its version."),
            (409, "It leaves out tables that have rows, and has no If-Match."),
        ])
        .returns_nothing()
        .refreshes_catalog(),
        Route::new(ADMIN, READ, &["/admin/tables", "/admin/treode/tables"], SEE_TABLES, |r| {
            Box::pin(tables::list(r.view, None, r.query))
        })
        .summary("The tables on this host.")
        .parameters(&[COUNT])
        .refreshes_catalog(),
        Route::new(ADMIN, READ, &["/admin/tables/{table}"], SEE_TABLES, |r| {
            Box::pin(async move {
                tables::list(r.view, Some(in_path(r.view, r.name, true).await?), r.query).await
            })
        })
        .summary("One table, as in the list.")
        .parameters(&[TABLE, COUNT])
        .label("table"),
        Route::new(ADMIN, &[Put, Patch], &["/admin/tables/{table}"], SCHEMA, |r| {
            Box::pin(table::put(r.view, r.verb == Patch, r.name, r.headers, r.body))
        })
        .summary("Create a table of this name, or change its settings.")
        .parameters(&[TABLE, IF_MATCH, IF_ABSENT])
        .body(JSON, "Table")
        .responses(&[(200, "The table exists, and has these settings now."), (201, "It was created.")])
        .returns(JSON, "Table")
        .label("table"),
        Route::new(ADMIN, &[Delete], &["/admin/tables/{table}"], SCHEMA, |r| {
            Box::pin(table::drop(r.view, r.name, r.query))
        })
        .summary("Drop a table. It can be restored for a while.")
        .parameters(&[TABLE, NOW])
        .label("table"),
        Route::new(ADMIN, &[Post], &["/admin/tables/{table}/restore"], SCHEMA, |r| {
            Box::pin(table::restore(r.view, r.name, r.query))
        })
        .summary("Return a dropped table to use.")
        .parameters(&[TABLE, AS])
        .label("table"),
        Route::new(ADMIN, &[Post], &["/admin/tables/{table}/purge"], SCHEMA, |r| {
            Box::pin(table::purge(r.view, r.name))
        })
        .summary("Delete the rows of a dropped table for good.")
        .parameters(&[TABLE])
        .label("table"),
        Route::new(ADMIN, &[Delete], &["/admin/tables/{table}/rows"], SCHEMA, |r| {
            Box::pin(table::empty(r.view, r.name, r.query))
        })
        .summary("Delete all rows of a table at one time.")
        .parameters(&[TABLE, NOW])
        .label("table-rows"),
        Route::new(ADMIN, READ, &["/admin/tables/{table}/reclaim"], SEE_TABLES, |r| {
            Box::pin(
                async move { tables::reclaim_progress(r.view, in_path(r.view, r.name, true).await?).await },
            )
        })
        .summary("How much space a table's deleted data takes, and how far a reclaim is.")
        .parameters(&[TABLE])
        .returns(JSON, "Reclaim"),
        Route::new(ADMIN, &[Post], &["/admin/tables/{table}/reclaim"], SCHEMA, |r| {
            Box::pin(async move { tables::reclaim(r.view, in_path(r.view, r.name, true).await?).await })
        })
        .summary("Free the disk space of a table's deleted data now.")
        .parameters(&[TABLE])
        .responses(&[
            (200, "Done on all peers that answer."),
            (202, "The reclaim is running; GET returns its progress."),
        ])
        .returns(JSON, "Reclaim"),
        Route::new(ADMIN, READ, &["/admin/status"], SEE, |r| Box::pin(status::status(r.view)))
            .summary("How the cell is doing: peers, cohorts, moves, the catalog.")
            .refreshes_catalog(),
        Route::new(ADMIN, READ, &["/admin/jobs"], SEE, |r| Box::pin(jobs::list(r.view, r.query)))
            .summary("The background jobs of all peers, or of one, with their progress and last error.")
            .parameters(&[JOBS_HOST]),
        Route::new(ADMIN, READ, &["/admin/stats"], SEE, |r| {
            Box::pin(async move { monitor::line(monitor::stats::get(r.view, r.query).await) })
        })
        .summary("Statistics by category, or the categories.")
        .parameters(&[OF, HOST])
        .label("status")
        .unaudited(),
        Route::new(ADMIN, READ, &["/admin/series"], SEE, |r| {
            Box::pin(async move { monitor::line(monitor::series::get(r.view, r.query).await) })
        })
        .summary("The main figures over time.")
        .parameters(&[SPAN, OF, HOST])
        .label("status")
        .unaudited(),
        Route::new(ADMIN, READ, &["/admin/log"], SEE, |r| {
            Box::pin(async move { monitor::line(monitor::log(r.view, r.query).await) })
        })
        .summary("The last lines of a peer's log.")
        .parameters(&[AFTER_TIME, HOST])
        .label("status")
        .unaudited(),
        Route::new(ADMIN, &[Post], &["/admin/query"], SEE, |r| {
            Box::pin(async move { monitor::line(monitor::query::post(r.view, r.headers, r.body).await) })
        })
        .summary("Ask all peers about their facts.")
        .body(PLAIN, "Text")
        .label("status")
        .unaudited(),
        Route::new(ADMIN, &[Put], &["/admin/stats/{category}"], OPERATE, |r| {
            Box::pin(monitor::external::put(r))
        })
        .summary("Add or replace a category of statistics on this peer.")
        .parameters(&[CATEGORY, EXPIRES_IN])
        .body(JSON, "Value")
        .responses(&[(204, "Done.")])
        .label("status")
        .unaudited(),
        Route::new(ADMIN, &[Delete], &["/admin/stats/{category}"], OPERATE, |r| {
            Box::pin(monitor::external::delete(r))
        })
        .summary("Remove such a category.")
        .parameters(&[CATEGORY])
        .responses(&[(204, "Done.")])
        .label("status")
        .unaudited(),
        Route::new(ADMIN, &[Put], &["/admin/facts/{fact}"], OPERATE, |r| {
            Box::pin(async move { monitor::facts::put(r.view, r.name, r.headers, r.body).await })
        })
        .summary("Publish a fact of this host.")
        .parameters(&[FACT, EXPIRES_IN])
        .body(JSON, "Value")
        .responses(&[(204, "Done.")])
        .label("status")
        .unaudited(),
        Route::new(ADMIN, &[Delete], &["/admin/facts/{fact}"], OPERATE, |r| {
            Box::pin(async move { monitor::facts::delete(r.view, r.name) })
        })
        .summary("Retract a fact of this host.")
        .parameters(&[FACT])
        .responses(&[(204, "Done.")])
        .label("status")
        .unaudited(),
        Route::new(ADMIN, &[Post], &["/admin/atlas/plan"], OPERATE, |r| {
            Box::pin(async move { monitor::line(monitor::plan::plan(r.view, r.headers, r.body).await) })
        })
        .summary("What another atlas would move. Changes nothing.")
        .body(JSON, "Value")
        .label("atlas")
        .unaudited()
        .refreshes_catalog(),
        Route::new(ADMIN, &[Post], &["/admin/atlas/cancel"], OPERATE, |r| {
            Box::pin(async move { monitor::line(monitor::plan::cancel(r.view).await) })
        })
        .summary("Leave the rows that are moving where they are.")
        .label("atlas")
        .refreshes_catalog(),
        Route::new(ADMIN, READ, &["/admin/atlas/balance"], Needs::OneOf(&[Observe, Operate]), |r| {
            Box::pin(balance(r))
        })
        .summary("The schedule of balancing, and its last run.")
        .label("atlas"),
        Route::new(ADMIN, &[Put], &["/admin/atlas/balance"], OPERATE, |r| Box::pin(balance(r)))
            .summary("Balance the atlas every day.")
            .body(JSON, "Value")
            .label("atlas"),
        Route::new(ADMIN, &[Delete], &["/admin/atlas/balance"], OPERATE, |r| Box::pin(balance(r)))
            .summary("Switch daily balancing off.")
            .label("atlas"),
        Route::new(ADMIN, &[Post], &["/admin/drain"], OPERATE, |r| {
            Box::pin(peers::drain(r.view, r.query, true))
        })
        .summary("Make a peer hand over what it leads.")
        .parameters(&[HOST]),
        Route::new(ADMIN, &[Post], &["/admin/rejoin"], OPERATE, |r| {
            Box::pin(peers::drain(r.view, r.query, false))
        })
        .summary("Let a peer lead again.")
        .parameters(&[HOST]),
        Route::new(ADMIN, &[Post], &["/admin/forget"], OPERATE, |r| Box::pin(peers::forget(r.view, r.query)))
            .summary("Give up the directory of a host, so that it may come back with an empty one.")
            .parameters(&[REQUIRED_HOST, REVOKE]),
        Route::new(ADMIN, READ, &["/admin/recovery"], OPERATE, |r| {
            Box::pin(peers::recovery(r.view, r.query, false))
        })
        .summary("The plan for a forced recovery: what each reachable replica has.")
        .parameters(&[KEEP_HOST]),
        Route::new(ADMIN, &[Post], &["/admin/recovery"], OPERATE, |r| {
            Box::pin(peers::recovery(r.view, r.query, true))
        })
        .summary("Carry out a plan for a forced recovery. Acknowledged writes may be lost.")
        .parameters(&[REQUIRED_PLAN, KEEP_HOST]),
        Route::new(
            ADMIN,
            READ,
            &["/admin/drives", "/admin/treode/drives"],
            Needs::OneOf(&[Observe, Operate]),
            |r| Box::pin(drives::get(r.view, r.query)),
        )
        .summary("The drives of a peer.")
        .parameters(&[HOST]),
        Route::new(ADMIN, &[Post], &["/admin/drives", "/admin/treode/drives"], OPERATE, |r| {
            Box::pin(drives::post(r.view, r.path, r.query, r.headers, r.body))
        })
        .summary("Attach drives to a peer, or begin to drain them.")
        .parameters(&[HOST])
        .body(JSON, "Value")
        .returns_nothing(),
        Route::new(ADMIN, READ, &["/admin/ping"], Needs::NoUser, |_| {
            Box::pin(async move { Ok(health::ping()) })
        })
        .summary("Answers pong.")
        .returns(PLAIN, "Text"),
        Route::new(BOTH, READ, &["/openapi.json"], Needs::NoUser, |r| {
            Box::pin(async move { Ok(whole(JSON, openapi::document(r.view.routes(), r.port))) })
        })
        .summary("This document.")
        .label("openapi"),
        Route::new(BOTH, READ, &["/health/live"], Needs::NoUser, |_| {
            Box::pin(async move { Ok(health::live()) })
        })
        .summary("Whether the process lives.")
        .returns(PLAIN, "Text"),
        Route::new(BOTH, READ, &["/health/ready"], Needs::NoUser, |r| {
            Box::pin(async move { health::ready(r.view) })
        })
        .summary("Whether rows are served.")
        .responses(&[(200, "Rows are served."), (503, "They are not; the problem says why.")])
        .returns(PLAIN, "Text"),
        Route::new(BOTH, READ, &["/metrics"], SEE, |r| Box::pin(async move { health::metrics(r.view) }))
            .summary("Metrics for Prometheus.")
            .returns(PLAIN, "Text"),
        Route::new(ADMIN, READ, &["/admin/access"], ACCESS, |r| {
            Box::pin(async move { access::get(r.view, r.headers) })
        })
        .summary("The access list: users, roles and rights.")
        .parameters(&[IF_NONE_MATCH])
        .responses(VERSIONED_TEXT)
        .returns(PLAIN, "Text")
        .refreshes_catalog(),
        Route::new(ADMIN, &[Put], &["/admin/access"], ACCESS, |r| {
            Box::pin(access::put(r.view, r.headers, r.body))
        })
        .summary("Replace the access list.")
        .parameters(&[IF_MATCH, IF_ABSENT])
        .body(PLAIN, "Text")
        .responses(&[(200, "In force; waitsFor lists the peers that cannot be reached.")])
        .refreshes_catalog(),
        Route::new(ADMIN, READ, &["/admin/access/tokens"], ACCESS, |r| {
            Box::pin(async move { access::tokens(r.view) })
        })
        .summary("The users and their tokens, without secrets.")
        .refreshes_catalog(),
        Route::new(ADMIN, &[Post], &["/admin/access/tokens"], ACCESS, |r| {
            Box::pin(access::add_token(r.view, r.headers, r.body))
        })
        .summary("Add a token to a user, and the user, too, if may says its rights.")
        .body(JSON, "Value")
        .refreshes_catalog(),
        Route::new(ADMIN, &[Delete], &["/admin/access/tokens"], ACCESS, |r| {
            Box::pin(access::revoke(r.view, r.query))
        })
        .summary("End one token, or all of a user.")
        .parameters(&[TOKEN_ID, USER])
        .refreshes_catalog(),
        Route::new(ADMIN, READ, &["/admin/audit"], ACCESS, |r| Box::pin(audit::get(r.view)))
            .summary("The latest changes of the cell by its users."),
    ];
    let atlas = [of_atlas(DATA, &["/atlas"]), of_atlas(ADMIN, &["/admin/atlas", "/admin/treode/atlas"])];
    atlas.into_iter().flatten().chain(routes).collect()
}

fn of_atlas(ports: &'static [Port], paths: &'static [&str]) -> [Route; 2] {
    let get = Route::new(ports, READ, paths, Needs::User, |r| {
        Box::pin(async move { atlas::get(r.view, r.headers) })
    })
    .summary("The cohorts of the cell.")
    .parameters(&[IF_NONE_MATCH])
    .responses(&[(200, "The cohorts; ETag is their version."), KNOWN])
    .returns(JSON, "Atlas");
    let put = Route::new(ports, &[Put], paths, OPERATE, |r| Box::pin(atlas::put(r.view, r.headers, r.body)))
        .summary("Set a target atlas: other hosts for the cohorts, or another number of cohorts.")
        .parameters(&[IF_MATCH, IF_ABSENT])
        .body(JSON, "Atlas")
        .returns_nothing();
    [get, put].map(Route::refreshes_catalog)
}

async fn balance(r: Request<'_>) -> Answer {
    monitor::line(monitor::plan::balance(r.view, r.verb, r.headers, r.body).await)
}
