//! Converts between protobuf and the messages that nodes exchange to enforce fleet-wide rate and concurrency limits.

use std::time::Duration;

use flotilla_api::v1::{self, limits_request::Body as BodyPb};
use flotilla_proxy::shared_limits::{
    Grant, KeyReply, KeyReport, LeaseReport, Quota, RateReply, RateReport, Reply, Report, Share,
};
use flotilla_raft_store::NodeId;

use super::message::{Body, BucketCopy, Candidate, NodeReport, Process, Request, Response};

pub(super) fn request_to_pb(envelope: Option<v1::Envelope>, request: Request) -> v1::LimitsRequest {
    let body = match request.body {
        Body::Probe => None,
        Body::PermitsInUse(leases) => Some(BodyPb::PermitsInUse(v1::PermitsInUse {
            leases: leases.into_iter().map(lease_to_pb).collect(),
        })),
        Body::LeasesChanged => Some(BodyPb::LeasesChanged(true)),
        Body::Copy(BucketCopy { id, interval, max_keys, debts }) => {
            let (keys, debt_ns) = debts.into_iter().unzip();
            Some(BodyPb::Copy(v1::LimitsCopy { id, interval_ns: interval, max_keys, keys, debt_ns }))
        }
        Body::Report(NodeReport { sequence, reachable, is_leaving, since_reply, usage }) => {
            Some(BodyPb::Report(v1::LimitsReport {
                sequence,
                is_full: reachable.is_some(),
                reachable: reachable.into_iter().flatten().map(|node| node.0).collect(),
                is_leaving,
                since_reply_us: Some(u64::try_from(since_reply.as_micros()).unwrap_or(u64::MAX)),
                rates: usage.rates.into_iter().map(rate_to_pb).collect(),
                leases: usage.leases.into_iter().map(lease_to_pb).collect(),
            }))
        }
    };
    v1::LimitsRequest { envelope, incarnation: request.from.incarnation, body }
}

pub(super) fn request_from_pb(from: NodeId, request: v1::LimitsRequest) -> Request {
    let body = match request.body {
        None => Body::Probe,
        Some(BodyPb::PermitsInUse(in_use)) => {
            Body::PermitsInUse(in_use.leases.into_iter().map(lease_from_pb).collect())
        }
        Some(BodyPb::LeasesChanged(_)) => Body::LeasesChanged,
        Some(BodyPb::Copy(v1::LimitsCopy { id, interval_ns: interval, max_keys, keys, debt_ns })) => {
            Body::Copy(BucketCopy { id, interval, max_keys, debts: keys.into_iter().zip(debt_ns).collect() })
        }
        Some(BodyPb::Report(v1::LimitsReport {
            sequence,
            is_full,
            reachable,
            is_leaving,
            since_reply_us,
            rates,
            leases,
        })) => Body::Report(NodeReport {
            sequence,
            reachable: is_full.then(|| reachable.into_iter().map(NodeId).collect()),
            is_leaving,
            since_reply: Duration::from_micros(since_reply_us.unwrap_or_default()),
            usage: Report {
                rates: rates.into_iter().map(rate_from_pb).collect(),
                leases: leases.into_iter().map(lease_from_pb).collect(),
            },
        }),
    };
    Request { from: Process { node: from, incarnation: request.incarnation }, body }
}

pub(super) fn response_to_pb(response: Response) -> v1::LimitsResponse {
    let Candidate { process, followers, has_state, is_leaving } = response.candidate;
    let needs_full_report = response.reply.is_none();
    let Reply { rates, grants } = response.reply.unwrap_or_default();
    let rate = |RateReply { share: Share { in_contact, nodes }, keys }| {
        let (debt_ns, is_allowed) = keys.iter().map(|key| (key.debt, key.is_allowed)).unzip();
        v1::RateLimitReply { in_contact, nodes, debt_ns, is_allowed }
    };
    v1::LimitsResponse {
        incarnation: process.incarnation,
        followers,
        has_state,
        is_leaving,
        needs_full_report,
        rates: rates.into_iter().map(rate).collect(),
        grants: grants
            .into_iter()
            .map(|Grant { id, permits, is_saturated }| v1::LeaseGrant { id, permits, is_saturated })
            .collect(),
    }
}

pub(super) fn response_from_pb(from: NodeId, response: v1::LimitsResponse) -> Response {
    let v1::LimitsResponse {
        incarnation,
        followers,
        has_state,
        is_leaving,
        needs_full_report,
        rates,
        grants,
    } = response;
    let rate = |v1::RateLimitReply { in_contact, nodes, debt_ns, is_allowed }| RateReply {
        share: Share { in_contact, nodes },
        keys: debt_ns
            .into_iter()
            .zip(is_allowed)
            .map(|(debt, is_allowed)| KeyReply { debt, is_allowed })
            .collect(),
    };
    Response {
        candidate: Candidate {
            process: Process { node: from, incarnation },
            followers,
            has_state,
            is_leaving,
        },
        reply: (!needs_full_report).then(|| Reply {
            rates: rates.into_iter().map(rate).collect(),
            grants: grants
                .into_iter()
                .map(|v1::LeaseGrant { id, permits, is_saturated }| Grant { id, permits, is_saturated })
                .collect(),
        }),
    }
}

fn rate_to_pb(RateReport { id, app, quota, max_keys, keys, .. }: RateReport) -> v1::RateLimitReport {
    v1::RateLimitReport {
        id,
        app: app.to_string(),
        interval_ns: quota.interval,
        burst_ns: quota.burst,
        max_keys,
        keys: keys.iter().map(|key| key.key).collect(),
        allowed: keys.iter().map(|key| key.allowed).collect(),
        min_debt_ms: keys.iter().map(|key| key.min_debt_millis).collect(),
        age_ms: keys.iter().map(|key| key.age_millis).collect(),
    }
}

fn rate_from_pb(rate: v1::RateLimitReport) -> RateReport {
    let v1::RateLimitReport {
        id,
        app,
        interval_ns,
        burst_ns,
        max_keys,
        keys,
        allowed,
        min_debt_ms,
        age_ms,
        ..
    } = rate;
    let keys = keys.into_iter().zip(allowed).zip(min_debt_ms).zip(age_ms);
    RateReport {
        id,
        app: app.into(),
        quota: Quota { interval: interval_ns, burst: burst_ns },
        max_keys,
        keys: keys
            .map(|(((key, allowed), min_debt_millis), age_millis)| KeyReport {
                key,
                allowed,
                min_debt_millis,
                age_millis,
            })
            .collect(),
    }
}

fn lease_to_pb(LeaseReport { id, app, limit, wants_spare, held, demand }: LeaseReport) -> v1::LeaseReport {
    v1::LeaseReport { id, app: app.to_string(), limit, wants_spare, held, demand }
}

fn lease_from_pb(
    v1::LeaseReport { id, app, limit, wants_spare, held, demand }: v1::LeaseReport,
) -> LeaseReport {
    LeaseReport { id, app: app.into(), limit, wants_spare, held, demand }
}
