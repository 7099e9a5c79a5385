//! Explains how an app handles a request, without a cluster and without sending anything.

use flotilla_proxy::explain::{ExplainError, Explanation, Request};
use flotilla_raft_store::GenerationId;
use flotilla_spec::AppSpec;

use crate::{
    agent::{
        translate::{NodeSettings, translate},
        wasm_modules::FilterModules,
    },
    security::{PREFIX, secret_files::StagingDir},
};

/// Explains how a node that serves `app` would route and rewrite a request, without sending it. A secret's value
/// appears as `secret:NAME`. Route indexes refer to the spec's route list, `app.route`.
pub fn explain(app: &AppSpec, request: &Request) -> Result<Explanation, ExplainError> {
    let staging = StagingDir::create();
    for name in flotilla_spec::secrets(app) {
        staging.write(&name, format!("{PREFIX}{name}").into_bytes());
    }
    let settings = NodeSettings::offline(staging.path());
    let ports: Vec<u16> = app.listen.iter().map(|listen| listen.port).collect();
    let config = translate(app, GenerationId(0), &ports, &FilterModules::new(), &settings);
    let mut explanation = flotilla_proxy::explain::explain(&config, request)?;
    // The translation may append a route for all other requests, which the spec does not have.
    explanation.route = explanation.route.filter(|route| route.index < app.route.len());
    Ok(explanation)
}
