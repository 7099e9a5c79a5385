//! Tests a hot restart in which the new process does not use a socket that it inherits.

use std::net::Ipv4Addr;

use flotilla_proxy::model::Protocol;

use crate::{namespace, support::*};

/// One that connected between the old process's last accept and its close would be reset.
#[tokio::test]
async fn a_socket_that_is_left_behind_takes_no_more_clients() {
    if !namespace::is_inside("hot_restart::a_socket_that_is_left_behind_takes_no_more_clients", &[]) {
        return;
    }
    namespace::run("ip link set lo up");
    let (before, after) = (Origin::http("old").await, Origin::http("new").await);
    let ((mut app, listen), old, new) = (app(Protocol::Http, &[before.address]), proxy(), proxy());
    serve(&old, &app).await;
    app.ports[0].listen.address = Ipv4Addr::UNSPECIFIED.into();
    app.pools.insert("default".into(), pool(&[after.address]));
    new.await_sockets();
    new.prepare(app.clone()).await.unwrap();
    new.inherit(old.hand_off_sockets().unwrap()).unwrap();
    new.serve(&app.app, app.generation).unwrap();
    new.close_unused_inherited_sockets();
    let request = async { get(&mut connect(listen).await, "/").await };
    assert_eq!(tokio::join!(request, old.shutdown(TIMEOUT)).0, (200, "new".to_owned()));
}
