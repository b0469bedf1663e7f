//! Tests of the permissions that each route requires.

use crate::support::locked::{Locked, bearer};
use crate::support::wire::ask;

/// The permissions that grant access to a route, as listed in `docs/http/`. `None` means that no
/// token is needed, and an empty list means any user.
fn needed(path: &str, method: &str) -> Option<&'static [&'static str]> {
    let reads = matches!(method, "get" | "head");
    Some(match path {
        _ if method == "options" => return None,
        "/admin/ping" | "/openapi.json" | "/health/live" | "/health/ready" => return None,
        "/atlas" | "/admin/atlas" | "/admin/treode/atlas" if !reads => &["operate"],
        "/admin/drives" | "/admin/treode/drives" if reads => &["observe", "operate"],
        "/admin/drives" | "/admin/treode/drives" => &["operate"],
        "/admin/drain"
        | "/admin/rejoin"
        | "/admin/forget"
        | "/admin/upgrade/finalize"
        | "/admin/clock/accept"
        | "/admin/recovery" => &["operate"],
        "/admin/backups" | "/admin/backup-schedule" if reads => &["observe", "backup"],
        "/admin/backups" | "/admin/backup-schedule" => &["backup"],
        "/admin/status" | "/admin/partitions" | "/admin/clock" => &["observe", "operate"],
        "/metrics" | "/admin/stats" | "/admin/series" => &["observe"],
        "/admin/log" | "/admin/query" | "/admin/jobs" => &["observe"],
        "/admin/facts/{fact}" | "/admin/atlas/plan" | "/admin/atlas/cancel" => &["operate"],
        "/admin/stats/{category}" => &["operate"],
        "/admin/atlas/balance" if reads => &["observe", "operate"],
        "/admin/atlas/balance" => &["operate"],
        "/admin/tables" | "/admin/treode/tables" => &["observe", "schema"],
        "/admin/schema"
        | "/admin/treode/schema"
        | "/admin/tables/{table}"
        | "/admin/tables/{table}/reclaim"
            if reads =>
        {
            &["observe", "schema"]
        }
        "/admin/schema"
        | "/admin/treode/schema"
        | "/admin/tables/{table}"
        | "/admin/tables/{table}/rows"
        | "/admin/tables/{table}/rewind"
        | "/admin/tables/{table}/restore"
        | "/admin/tables/{table}/purge"
        | "/admin/tables/{table}/reclaim" => &["schema"],
        "/admin/erasures" | "/admin/erasures/{erasure}" => &["schema"],
        "/admin/access" | "/admin/access/tokens" | "/admin/audit" => &["access"],
        "/flock/groups/{group}/link" | "/flock/groups/{group}/events" => &["copy shop"],
        "/admin/groups/{group}" | "/admin/groups/{group}/plan" if !reads => &["access"],
        "/admin/groups/{group}/check"
        | "/admin/groups/{group}/sums"
        | "/admin/groups/{group}/repair"
        | "/admin/groups/{group}/allow-deletions"
        | "/admin/groups/{group}/conflicts"
        | "/admin/groups/{group}/strays" => &["access"],
        "/admin/apps" | "/admin/apps/{app}" | "/admin/apps/{app}/status" | "/{app}@" if reads => &["observe"],
        _ if path.starts_with("/admin/apps") || path.starts_with("/admin/work") => &["access"],
        // A DELETE that does not specify a run is rejected as malformed, regardless of the user's
        // permissions.
        "/{app}@" => {
            &["observe", "operate", "schema", "backup", "read airports", "copy shop", "copy zoo", "call shop"]
        }
        _ if path.starts_with("/{app}@") => &["call shop"],
        _ if path.starts_with("/admin/groups") => {
            if reads {
                &["observe", "operate"]
            } else {
                &["operate"]
            }
        }
        _ => &[],
    })
}

#[test]
fn every_route_and_method_asks_for_its_right_and_no_other_opens_it() {
    let cell = Locked::new();
    let permissions = [
        "observe",
        "operate",
        "schema",
        "backup",
        "access",
        "read airports",
        "copy shop",
        "copy zoo",
        "call shop",
    ];
    let users = permissions.map(|right| (right, cell.user(&right.replace(' ', "_"), right)));
    let revoked = cell.user("gone", "all");
    assert!(cell.command(&["revoke", "gone"]).0);
    let mut tried = 0;
    for port in [&cell.server.http, &cell.server.admin] {
        let document = ask(port, "GET", "/openapi.json", &[], b"").json();
        for (path, item) in document["paths"].as_object().unwrap() {
            for method in item.as_object().unwrap().keys().filter(|name| *name != "parameters") {
                let target =
                    path.replace("{table}", "orders").replace("{name}", "orders").replace("{group}", "shop");
                let target = target.replace("{key}", "a").replace("{catalogKey}", "a").replace("{fact}", "a");
                let target =
                    target.replace("{app}", "shop").replace("{handler}", "a").replace("{category}", "a");
                let target = target.replace("{erasure}", "a");
                // Address the table by ID, because earlier requests on the admin port drop
                // `orders`.
                let target = if ["/table/{table}", "/flock/latest/{table}"].contains(&path.as_str()) {
                    path.replace("{table}", "0x77?key=a")
                } else {
                    target
                };
                let status = |headers: &[(&str, &str)]| {
                    // The body is invalid on every route, so an authorised request changes nothing.
                    let body: &[u8] = if matches!(method.as_str(), "put" | "post") { b"{" } else { b"" };
                    ask(port, &method.to_uppercase(), &target, headers, body).status
                };
                let what = format!("{method} {target}");
                let needs = needed(path, method);
                let anonymous = status(&[]);
                assert_eq!(anonymous == 401, needs.is_some(), "{what}: {anonymous}");
                let with_old = status(&[("Authorization", &bearer(&revoked))]);
                assert_eq!(with_old == 401, needs.is_some(), "{what} with a revoked token: {with_old}");
                for (right, token) in &users {
                    let status = status(&[("Authorization", &bearer(token))]);
                    assert_ne!(status, 401, "{what} with {right}");
                    let about_rows = needs == Some(&[]) && (path.contains('{') || path == "/catalog");
                    if about_rows && *right != "access" {
                        assert_eq!(status, 403, "{what} with {right} is about rows of another table");
                    } else if !about_rows {
                        let is_enough = needs.is_none_or(|needs| needs.is_empty() || needs.contains(right));
                        assert_eq!(
                            status != 403,
                            is_enough || *right == "access",
                            "{what} with {right}: {status}"
                        );
                    }
                    tried += 1;
                }
            }
        }
    }
    assert!(400 < tried, "{tried}");
}
