//! Plays the requests of a case on an app, beside the other traffic that the app's features call for.

use std::time::Duration;

use super::{
    case::{Exchange, Headers, Method, Reply, Resource, User},
    catalog::Setup,
    lab::App,
    observation::Observation,
    properties::Finding,
    session::{Session, set},
};

pub(super) struct Users<'a> {
    pub ann: Session<'a>,
    pub bob: Session<'a>,
}

impl<'a> Users<'a> {
    pub(super) async fn new(app: &'a App) -> Result<Self, Finding> {
        let (ann, bob) = tokio::try_join!(
            Session::signed_in(app, User::Ann, "ann"),
            Session::signed_in(app, User::Bob, "bob")
        )?;
        Ok(Self { ann, bob })
    }

    /// Returns the session of `user`, and that of the other user.
    pub(super) fn of(&mut self, user: User) -> (&mut Session<'a>, &mut Session<'a>) {
        if user == User::Bob { (&mut self.bob, &mut self.ann) } else { (&mut self.ann, &mut self.bob) }
    }

    /// With a `section`, plays only the exchanges with that route, and returns `None` for the others.
    pub(super) async fn play(
        &mut self,
        script: &[Exchange],
        section: Option<&str>,
    ) -> Vec<Option<Observation>> {
        let app = self.ann.app;
        let mut stalled = Vec::new();
        if app.features.has(Setup::StalledDownload) {
            for session in [&mut self.ann, &mut self.bob] {
                let download = Exchange::get(Resource {
                    name: 99,
                    reply: Reply::Private,
                    size: 6_000_000,
                    ..Resource::default()
                });
                let mut session = session.fork().await;
                stalled.push(session.start(session.request(&download)).await);
            }
        }
        let mut observations = Vec::new();
        for exchange in script {
            let is_played = section.is_none_or(|section| section == exchange.resource.section);
            observations.push(if is_played { Some(Box::pin(self.play_one(exchange)).await) } else { None });
        }
        observations
    }

    async fn play_one(&mut self, exchange: &Exchange) -> Observation {
        let (session, other_user) = self.of(exchange.user);
        let app = session.app;
        // Other traffic may fail, and must not change what the target has.
        let is_shared = exchange.method == Method::Get && !exchange.is_cut;
        let plain = Exchange::get(exchange.resource.clone());
        if let Some(other) = &app.other {
            let mut visitor = Session::new(other, User::Eve);
            visitor.patience = Duration::from_millis(200);
            visitor.run(&Exchange::get(Resource { size: 10, ..exchange.resource.clone() })).await;
        }
        if app.features.has(Setup::AbortedRequest) && is_shared {
            let mut twin = session.fork().await;
            drop(twin.start(twin.request(&plain)).await);
        }
        let mut download = None;
        if app.features.has(Setup::SlowDownload) && is_shared {
            let mut reader = other_user.fork().await;
            let mut request = reader.request(&plain);
            set(request.headers_mut(), "x-target-holds", "body");
            let pending = reader.start(request).await;
            download = Some(async move { reader.finish(pending).await });
        }
        let mut twin = None;
        if app.features.has(Setup::SimultaneousRequest) && is_shared {
            let mut session = session.fork().await;
            twin = Some(async move { session.run(&plain).await });
        }
        // A request may share the paused response, unless it asks only for its end.
        let is_seek = exchange.headers.iter().rev().find(|headers| matches!(headers, Headers::Range(_)))
            == Some(&Headers::Range("-100"));
        let own = async {
            if exchange.has_range() && !is_seek {
                app.targets.release();
            }
            let pending = session.start(session.request(exchange)).await;
            if !is_seek {
                app.targets.release();
            }
            let observation = session.finish(pending).await;
            app.targets.release();
            observation
        };
        let [download, twin] = [
            download.map(futures_util::FutureExt::boxed_local),
            twin.map(futures_util::FutureExt::boxed_local),
        ];
        tokio::join!(own, futures_util::future::join_all(download.into_iter().chain(twin))).0
    }
}
