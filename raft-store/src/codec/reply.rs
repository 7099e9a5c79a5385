//! Protobuf encoding of command results. The replicated state caches them to deduplicate retried requests.

use super::{DecodeError, corrupt, read_app_name, read_port, required};
use crate::{AppChanged, ApplyResult, ClusterId, GenerationId, NodeId, Outcome, Rejection, Reply};

pub(super) mod wire {
    use prost::{Enumeration, Message, Oneof};

    #[derive(Clone, PartialEq, Message)]
    pub(crate) struct Answers {
        #[prost(message, repeated, tag = "1")]
        pub(crate) answers: Vec<Answer>,
    }

    #[derive(Clone, PartialEq, Message)]
    pub(crate) struct Answer {
        #[prost(
            oneof = "Kind",
            tags = "1, 2, 3, 11, 12, 13, 14, 15, 16, 17, 18, 19, 20, 21, 22, 23, 24, 25, 26, 27, 40, 41, 42, 43, 50, 51, 52, 180, 181"
        )]
        pub(crate) kind: Option<Kind>,
    }

    /// The result of a Raft command in protobuf form: a success reply (field numbers from 1) or a rejection (field
    /// numbers from 11).
    #[derive(Clone, PartialEq, Oneof)]
    pub(crate) enum Kind {
        #[prost(message, tag = "1")]
        Done(Fields),
        #[prost(uint64, tag = "2")]
        Member(u64),
        #[prost(message, tag = "3")]
        Apps(Apps),
        #[prost(message, tag = "11")]
        NoSuchApp(Fields),
        #[prost(message, tag = "12")]
        VersionConflict(Fields),
        #[prost(message, tag = "13")]
        PortTaken(Fields),
        #[prost(message, tag = "14")]
        PortReserved(Fields),
        #[prost(message, tag = "15")]
        PortPoolExhausted(Fields),
        #[prost(message, tag = "16")]
        NoPlacement(Fields),
        #[prost(message, tag = "17")]
        NoSuchVersion(Fields),
        #[prost(message, tag = "18")]
        NoSuchNode(Fields),
        #[prost(message, tag = "19")]
        NameTaken(Fields),
        #[prost(message, tag = "20")]
        TooManyApps(Fields),
        #[prost(message, tag = "21")]
        AlreadyInitialised(Fields),
        #[prost(message, tag = "22")]
        NotInitialised(Fields),
        #[prost(message, tag = "23")]
        StaleTerm(Fields),
        #[prost(message, tag = "24")]
        Stale(Fields),
        #[prost(message, tag = "25")]
        StaleRequest(Fields),
        #[prost(message, tag = "26")]
        CannotSteer(Fields),
        #[prost(message, tag = "27")]
        LastMember(Fields),
        #[prost(message, tag = "40")]
        NoSuchBalancer(Fields),
        #[prost(message, tag = "41")]
        BalancerExists(Fields),
        #[prost(message, tag = "42")]
        InvalidBalancer(Fields),
        #[prost(message, tag = "43")]
        CannotShare(Fields),
        #[prost(message, tag = "50")]
        Untrusted(Fields),
        #[prost(message, tag = "51")]
        Team(Fields),
        #[prost(message, tag = "52")]
        QuotaExceeded(Fields),
        #[prost(message, tag = "180")]
        NoModule(Fields),
        #[prost(message, tag = "181")]
        NoRoomForModule(Fields),
    }

    /// The generic protobuf message that encodes the details of a rejected Raft command, shared by the different kinds
    /// of rejection. It holds an app name, a string, two numbers and, rarely, more strings.
    #[derive(Clone, PartialEq, Message)]
    pub(crate) struct Fields {
        #[prost(string, tag = "1")]
        pub(crate) app: String,
        #[prost(string, tag = "2")]
        pub(crate) text: String,
        #[prost(uint64, tag = "3")]
        pub(crate) first: u64,
        #[prost(uint64, tag = "4")]
        pub(crate) second: u64,
        /// Part of the protobuf encoding of a Raft command's rejection: further strings, for rejections whose details
        /// do not fit in the single `text` field.
        #[prost(string, repeated, tag = "5")]
        pub(crate) more: Vec<String>,
    }

    #[derive(Clone, PartialEq, Message)]
    pub(crate) struct Apps {
        #[prost(message, repeated, tag = "1")]
        pub(crate) apps: Vec<AppChanged>,
    }

    #[derive(Clone, PartialEq, Message)]
    pub(crate) struct AppChanged {
        #[prost(string, tag = "1")]
        pub(crate) app: String,
        #[prost(enumeration = "Outcome", tag = "2")]
        pub(crate) outcome: i32,
        #[prost(uint64, tag = "3")]
        pub(crate) version: u64,
        #[prost(uint64, tag = "4")]
        pub(crate) generation: u64,
    }

    #[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
    #[repr(i32)]
    pub(crate) enum Outcome {
        Unknown = 0,
        Created = 1,
        Changed = 2,
        Unchanged = 3,
        Deleted = 4,
    }
}

impl From<&ApplyResult> for wire::Answer {
    fn from(result: &ApplyResult) -> Self {
        use wire::{Fields, Kind};
        let defaults = Fields::default();
        let kind = match result {
            Ok(Reply::Done) => Kind::Done(defaults),
            Ok(Reply::Member { node }) => Kind::Member(node.0),
            Ok(Reply::Apps { apps }) => {
                Kind::Apps(wire::Apps { apps: apps.iter().map(Into::into).collect() })
            }
            Err(Rejection::NoSuchApp { app }) => Kind::NoSuchApp(Fields { app: app.to_string(), ..defaults }),
            Err(Rejection::VersionConflict { app, expected, actual }) => Kind::VersionConflict(Fields {
                app: app.to_string(),
                first: *expected,
                second: *actual,
                ..defaults
            }),
            Err(Rejection::PortTaken { port, node, owner }) => Kind::PortTaken(Fields {
                app: owner.to_string(),
                text: node.clone(),
                first: (*port).into(),
                ..defaults
            }),
            Err(Rejection::CannotShare { port, node, app, owner, why }) => Kind::CannotShare(Fields {
                app: app.to_string(),
                text: node.clone(),
                first: (*port).into(),
                more: vec![owner.to_string(), why.clone()],
                ..defaults
            }),
            Err(Rejection::PortReserved { port, node }) => {
                Kind::PortReserved(Fields { text: node.clone(), first: (*port).into(), ..defaults })
            }
            Err(Rejection::PortPoolExhausted { node, from, to }) => Kind::PortPoolExhausted(Fields {
                text: node.clone(),
                first: (*from).into(),
                second: (*to).into(),
                ..defaults
            }),
            Err(Rejection::NoPlacement { app, why }) => {
                Kind::NoPlacement(Fields { app: app.to_string(), text: why.clone(), ..defaults })
            }
            Err(Rejection::NoSuchVersion { app, version }) => {
                Kind::NoSuchVersion(Fields { app: app.to_string(), first: *version, ..defaults })
            }
            Err(Rejection::NoSuchNode { node }) => Kind::NoSuchNode(Fields { first: node.0, ..defaults }),
            Err(Rejection::LastMember { node }) => {
                Kind::LastMember(Fields { text: node.clone(), ..defaults })
            }
            Err(Rejection::NameTaken { name, node }) => {
                Kind::NameTaken(Fields { text: name.clone(), first: node.0, ..defaults })
            }
            Err(Rejection::TooManyApps { max }) => {
                Kind::TooManyApps(Fields { first: *max as u64, ..defaults })
            }
            Err(Rejection::CannotSteer { app, why }) => {
                Kind::CannotSteer(Fields { app: app.to_string(), text: why.clone(), ..defaults })
            }
            Err(Rejection::AlreadyInitialised { id }) => {
                Kind::AlreadyInitialised(Fields { text: id.0.clone(), ..defaults })
            }
            Err(Rejection::NotInitialised) => Kind::NotInitialised(defaults),
            Err(Rejection::NoSuchBalancer { name }) => {
                Kind::NoSuchBalancer(Fields { text: name.clone(), ..defaults })
            }
            Err(Rejection::BalancerExists { name }) => {
                Kind::BalancerExists(Fields { text: name.clone(), ..defaults })
            }
            Err(Rejection::InvalidBalancer { why }) => {
                Kind::InvalidBalancer(Fields { text: why.clone(), ..defaults })
            }
            Err(Rejection::Untrusted { why }) => Kind::Untrusted(Fields { text: why.clone(), ..defaults }),
            Err(Rejection::Team { why }) => Kind::Team(Fields { text: why.clone(), ..defaults }),
            // These share the tag of a more general rejection, and `first` tells them apart.
            Err(Rejection::DomainConflict { why }) => {
                Kind::Team(Fields { text: why.clone(), first: 1, ..defaults })
            }
            Err(Rejection::NoSuchSecret { why }) => {
                Kind::Untrusted(Fields { text: why.clone(), first: 1, ..defaults })
            }
            Err(Rejection::QuotaExceeded { why }) => {
                Kind::QuotaExceeded(Fields { text: why.clone(), ..defaults })
            }
            Err(Rejection::NoModule { app, module }) => {
                Kind::NoModule(Fields { app: app.to_string(), text: module.to_string(), ..defaults })
            }
            Err(Rejection::NoRoomForModule { max }) => {
                Kind::NoRoomForModule(Fields { first: *max, ..defaults })
            }
            Err(Rejection::StaleTerm { proposed, current }) => {
                Kind::StaleTerm(Fields { first: *proposed, second: *current, ..defaults })
            }
            Err(Rejection::Stale { why }) => Kind::Stale(Fields { text: why.clone(), ..defaults }),
            Err(Rejection::StaleRequest { client, sequence }) => {
                Kind::StaleRequest(Fields { text: client.clone(), first: *sequence, ..defaults })
            }
        };
        Self { kind: Some(kind) }
    }
}

impl wire::Answer {
    /// Converts the protobuf form of a Raft command's result to an `ApplyResult`. The outer `Result` reports decode
    /// errors; the inner one is the command's result.
    pub(super) fn into_result(self) -> Result<ApplyResult, DecodeError> {
        use wire::Kind;
        let rejection = match required(self.kind, "unknown command result")? {
            Kind::Done(_) => return Ok(Ok(Reply::Done)),
            Kind::Member(node) => return Ok(Ok(Reply::Member { node: NodeId(node) })),
            Kind::Apps(changed) => {
                let apps = changed.apps.into_iter().map(TryInto::try_into).collect::<Result<_, _>>()?;
                return Ok(Ok(Reply::Apps { apps }));
            }
            Kind::NoSuchApp(fields) => Rejection::NoSuchApp { app: read_app_name(&fields.app)? },
            Kind::VersionConflict(fields) => Rejection::VersionConflict {
                app: read_app_name(&fields.app)?,
                expected: fields.first,
                actual: fields.second,
            },
            Kind::PortTaken(fields) => Rejection::PortTaken {
                port: read_port_u64(fields.first)?,
                node: fields.text,
                owner: read_app_name(&fields.app)?,
            },
            Kind::CannotShare(fields) => {
                let [owner, why] = fields
                    .more
                    .try_into()
                    .map_err(|_| corrupt("port sharing rejection lacks owner or reason"))?;
                Rejection::CannotShare {
                    port: read_port_u64(fields.first)?,
                    node: fields.text,
                    app: read_app_name(&fields.app)?,
                    owner: read_app_name(&owner)?,
                    why,
                }
            }
            Kind::PortReserved(fields) => {
                Rejection::PortReserved { port: read_port_u64(fields.first)?, node: fields.text }
            }
            Kind::PortPoolExhausted(fields) => Rejection::PortPoolExhausted {
                node: fields.text,
                from: read_port_u64(fields.first)?,
                to: read_port_u64(fields.second)?,
            },
            Kind::NoPlacement(fields) => {
                Rejection::NoPlacement { app: read_app_name(&fields.app)?, why: fields.text }
            }
            Kind::NoSuchVersion(fields) => {
                Rejection::NoSuchVersion { app: read_app_name(&fields.app)?, version: fields.first }
            }
            Kind::NoSuchNode(fields) => Rejection::NoSuchNode { node: NodeId(fields.first) },
            Kind::LastMember(fields) => Rejection::LastMember { node: fields.text },
            Kind::NameTaken(fields) => Rejection::NameTaken { name: fields.text, node: NodeId(fields.first) },
            Kind::TooManyApps(fields) => {
                Rejection::TooManyApps { max: usize::try_from(fields.first).unwrap_or(usize::MAX) }
            }
            Kind::CannotSteer(fields) => {
                Rejection::CannotSteer { app: read_app_name(&fields.app)?, why: fields.text }
            }
            Kind::AlreadyInitialised(fields) => Rejection::AlreadyInitialised { id: ClusterId(fields.text) },
            Kind::NotInitialised(_) => Rejection::NotInitialised,
            Kind::NoSuchBalancer(fields) => Rejection::NoSuchBalancer { name: fields.text },
            Kind::BalancerExists(fields) => Rejection::BalancerExists { name: fields.text },
            Kind::InvalidBalancer(fields) => Rejection::InvalidBalancer { why: fields.text },
            Kind::Team(fields) if fields.first == 1 => Rejection::DomainConflict { why: fields.text },
            Kind::Team(fields) => Rejection::Team { why: fields.text },
            Kind::QuotaExceeded(fields) => Rejection::QuotaExceeded { why: fields.text },
            Kind::Untrusted(fields) if fields.first == 1 => Rejection::NoSuchSecret { why: fields.text },
            Kind::Untrusted(fields) => Rejection::Untrusted { why: fields.text },
            Kind::NoModule(fields) => Rejection::NoModule {
                app: read_app_name(&fields.app)?,
                module: fields.text.parse().map_err(|why: String| corrupt(&why))?,
            },
            Kind::NoRoomForModule(fields) => Rejection::NoRoomForModule { max: fields.first },
            Kind::StaleTerm(fields) => {
                Rejection::StaleTerm { proposed: fields.first, current: fields.second }
            }
            Kind::Stale(fields) => Rejection::Stale { why: fields.text },
            Kind::StaleRequest(fields) => {
                Rejection::StaleRequest { client: fields.text, sequence: fields.first }
            }
        };
        Ok(Err(rejection))
    }
}

impl From<&AppChanged> for wire::AppChanged {
    fn from(changed: &AppChanged) -> Self {
        let outcome = match changed.outcome {
            Outcome::Created => wire::Outcome::Created,
            Outcome::Changed => wire::Outcome::Changed,
            Outcome::Unchanged => wire::Outcome::Unchanged,
            Outcome::Deleted => wire::Outcome::Deleted,
        };
        Self {
            app: changed.app.to_string(),
            outcome: outcome.into(),
            version: changed.version,
            generation: changed.generation.0,
        }
    }
}

impl TryFrom<wire::AppChanged> for AppChanged {
    type Error = DecodeError;
    fn try_from(changed: wire::AppChanged) -> Result<Self, DecodeError> {
        let outcome = match wire::Outcome::try_from(changed.outcome) {
            Ok(wire::Outcome::Created) => Outcome::Created,
            Ok(wire::Outcome::Changed) => Outcome::Changed,
            Ok(wire::Outcome::Unchanged) => Outcome::Unchanged,
            Ok(wire::Outcome::Deleted) => Outcome::Deleted,
            Ok(wire::Outcome::Unknown) | Err(_) => return required(None, "unknown app change outcome"),
        };
        let generation = GenerationId(changed.generation);
        Ok(Self { app: read_app_name(&changed.app)?, outcome, version: changed.version, generation })
    }
}

fn read_port_u64(number: u64) -> Result<u16, DecodeError> {
    read_port(u32::try_from(number).unwrap_or(u32::MAX))
}
