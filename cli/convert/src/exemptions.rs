//! Writes out the exceptions that the other proxy makes without a word: a route that takes requests from a guarded one,
//! and a port without client certificates beside one with them. A spec that left them unsaid would be rejected.

use std::{collections::BTreeSet, slice};

use flotilla_spec::{AppSpec, Bypass, Format, Listen, Protocol};

use crate::{
    output::App,
    render,
    table::{Table, Value},
};

/// Also removes the routes that no request reaches.
pub(crate) fn declare(app: &mut App) {
    // The errors of an app are reported once all are rendered.
    let Ok(mut spec) = AppSpec::from_text(&render::apps(slice::from_ref(app)), Format::Toml) else { return };
    for (index, _) in spec.hidden_routes().into_iter().rev() {
        app.routes.remove(index);
        spec.route.remove(index);
    }
    exempt_routes(app, &spec.bypasses());
    let open = spec.open_listeners();
    let Some(Value::List(listeners)) = app.section.table.get("listen").filter(|_| !open.is_empty()) else {
        return;
    };
    let mut listeners = listeners.clone();
    for index in open {
        listeners[index] = as_table(&listeners[index], &spec.listen[index]).with("public", true).into();
    }
    app.section.table.set("listen", listeners);
}

fn exempt_routes(app: &mut App, bypasses: &[Bypass]) {
    let guarded = Vec::from_iter(BTreeSet::from_iter(bypasses.iter().map(|bypass| bypass.guarded)));
    let name = |route: usize| format!("guard-{}", guarded.partition_point(|other| *other <= route));
    for &route in &guarded {
        app.routes[route].table.entries.insert(0, ("name".to_owned(), name(route).into()));
    }
    for bypass in bypasses {
        app.routes[bypass.earlier].table.push("exempt_from", name(bypass.guarded));
    }
}

fn as_table(written: &Value, listen: &Listen) -> Table {
    if let Value::Table(table) = written {
        return table.clone();
    }
    let protocol = match listen.protocol {
        Protocol::Http => "http",
        Protocol::Tcp => "tcp",
        Protocol::Udp => "udp",
    };
    let mut table = Table::new().with("port", listen.port).with("protocol", protocol);
    table.set_if_some(
        "address",
        (listen.address != Listen::default().address).then(|| listen.address.to_string()),
    );
    table.set_if_some("tls", listen.tls.as_ref().map(|_| Table::new()));
    table
}
