//! Protobuf messages of the commands in the Raft log.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::{Enumeration, Message, Oneof};
use serde::{Deserialize, Serialize};

use crate::{Blob, Budgets, DomainChange};

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Batch {
    #[prost(message, repeated, tag = "1")]
    pub(crate) commands: Vec<Command>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Command {
    #[prost(message, optional, tag = "1")]
    pub(crate) request: Option<RequestId>,
    #[prost(uint64, tag = "2")]
    pub(crate) time: u64,
    #[prost(
        oneof = "Change",
        tags = "3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 20, 21, 22, 40, 41, 42, 43, 44, 45, 46, 47, 60, 61, 90, 120, 121, 125, 130, 140, 180, 200, 210"
    )]
    pub(crate) change: Option<Change>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct RequestId {
    #[prost(string, tag = "1")]
    pub(crate) client: String,
    #[prost(uint64, tag = "2")]
    pub(crate) sequence: u64,
}

#[derive(Clone, PartialEq, Oneof)]
pub(crate) enum Change {
    #[prost(message, tag = "3")]
    InitCluster(InitCluster),
    #[prost(message, tag = "4")]
    AddMember(Member),
    #[prost(message, tag = "5")]
    UpdateMember(UpdateMember),
    #[prost(message, tag = "6")]
    SetAvailability(SetAvailability),
    #[prost(message, tag = "7")]
    ApplyApps(ApplyApps),
    #[prost(message, tag = "8")]
    DeleteApp(DeleteApp),
    #[prost(message, tag = "9")]
    Rollback(Rollback),
    #[prost(message, tag = "10")]
    TakeControl(TakeControl),
    #[prost(message, tag = "11")]
    Coordinate(Coordinate),
    #[prost(message, tag = "12")]
    Steer(Steer),
    #[prost(message, tag = "13")]
    DrainNode(DrainNode),
    #[prost(message, tag = "14")]
    ScaleApp(ScaleApp),
    #[prost(message, tag = "15")]
    SyncApps(ApplyApps),
    #[prost(message, tag = "16")]
    Finalize(Empty),
    #[prost(message, tag = "20")]
    PutBalancer(PutBalancer),
    #[prost(string, tag = "21")]
    RemoveBalancer(String),
    /// JSON.
    #[prost(bytes = "vec", tag = "22")]
    SetPorts(Vec<u8>),
    #[prost(message, tag = "40")]
    FoundCluster(FoundCluster),
    #[prost(message, tag = "41")]
    AdmitMember(AdmitMember),
    /// A change to the cluster's authentication and authorization state (`TrustChange`), as JSON.
    #[prost(bytes = "vec", tag = "42")]
    Trust(Vec<u8>),
    #[prost(message, tag = "44")]
    ReplaceMember(ReplaceMember),
    #[prost(message, tag = "45")]
    ClearAlarms(ClearAlarms),
    /// A Raft command (`TeamChange`) that changes a team of users or the resources that it owns, as JSON.
    #[prost(bytes = "vec", tag = "46")]
    Team(Vec<u8>),
    #[prost(message, tag = "47")]
    InTeam(Box<InTeam>),
    #[prost(message, tag = "60")]
    RestoreApps(RestoreApps),
    #[prost(message, tag = "61")]
    Restore(crate::codec::restore::wire::Restore),
    #[prost(message, tag = "90")]
    SetBallot(SetBallot),
    #[prost(message, tag = "43")]
    By(Box<By>),
    /// A change to the cluster's TLS certificates (`CertificateChange`), as JSON.
    #[prost(bytes = "vec", tag = "130")]
    Certificate(Vec<u8>),
    #[prost(message, tag = "120")]
    SetTarget(SetTarget),
    #[prost(message, tag = "121")]
    SetServingTarget(SetTarget),
    #[prost(message, tag = "125")]
    AmendApp(AmendApp),
    /// A purge of the HTTP caches (`CachePurge`), as JSON.
    #[prost(bytes = "vec", tag = "140")]
    PurgeCache(Vec<u8>),
    #[prost(message, tag = "180")]
    Module(Module),
    #[prost(message, tag = "200")]
    RecordSyncEvent(SyncEvent),
    /// [`Acme`] as JSON.
    #[prost(bytes = "vec", tag = "210")]
    Acme(Vec<u8>),
}

/// The commands about customer domains and CAs, which share a tag.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub(crate) enum Acme {
    Domain(DomainChange),
    Budgets(Budgets),
    FallbackAccount(Blob),
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Module {
    #[prost(bytes = "vec", tag = "1")]
    pub(crate) digest: Vec<u8>,
    #[prost(oneof = "ModuleChange", tags = "2, 3, 4, 5, 6")]
    pub(crate) change: Option<ModuleChange>,
}

/// A Raft command that operates on a stored WebAssembly filter module, for example by adding an uploaded chunk. Where a
/// variant holds a `u64`, that value is the log index at which the module's upload started.
#[derive(Clone, PartialEq, Oneof)]
pub(crate) enum ModuleChange {
    #[prost(message, tag = "2")]
    Add(AddPart),
    #[prost(uint64, tag = "3")]
    Complete(u64),
    #[prost(message, tag = "4")]
    Hold(Empty),
    #[prost(uint64, tag = "5")]
    Discard(u64),
    #[prost(uint64, tag = "6")]
    Forget(u64),
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct AddPart {
    #[prost(uint64, tag = "1")]
    pub(crate) size: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) offset: u64,
    #[prost(message, optional, tag = "3")]
    pub(crate) part: Option<ModulePart>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct ModulePart {
    #[prost(uint64, tag = "1")]
    pub(crate) size: u64,
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) packed: Bytes,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct ModuleParts {
    #[prost(message, repeated, tag = "1")]
    pub(crate) parts: Vec<ModulePart>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct SyncEvent {
    /// Empty if there is none.
    #[prost(string, optional, tag = "3")]
    pub(crate) team: Option<String>,
    #[prost(string, tag = "1")]
    pub(crate) source: String,
    #[prost(string, tag = "2")]
    pub(crate) message: String,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct InTeam {
    #[prost(string, tag = "1")]
    pub(crate) team: String,
    #[prost(uint64, tag = "2")]
    pub(crate) authorized_at: u64,
    /// The change to the cluster state that this Raft command makes on behalf of a team. Only the kinds of change that
    /// can be scoped to a team are decoded.
    #[prost(oneof = "Change", tags = "7, 9, 15, 42, 60, 125, 130")]
    pub(crate) change: Option<Change>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct By {
    #[prost(string, tag = "1")]
    pub(crate) who: String,
    #[prost(
        oneof = "Change",
        tags = "3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 20, 21, 22, 40, 41, 42, 43, 44, 45, 46, 47, 60, 61, 90, 120, 121, 125, 130, 140, 180, 200, 210"
    )]
    pub(crate) change: Option<Change>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct FoundCluster {
    #[prost(message, optional, tag = "1")]
    pub(crate) cluster: Option<InitCluster>,
    /// The new cluster's security state (CAs, keys and users), as JSON.
    #[prost(bytes = "vec", tag = "2")]
    pub(crate) trust: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct AdmitMember {
    #[prost(message, optional, tag = "1")]
    pub(crate) member: Option<Member>,
    /// The joining node's public key information, as JSON. It includes the digest of the node's key, and the X25519
    /// public key that is used to encrypt the cluster's data key for the node.
    #[prost(bytes = "vec", tag = "2")]
    pub(crate) key: Vec<u8>,
    #[prost(string, optional, tag = "3")]
    pub(crate) invitation: Option<String>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct ReplaceMember {
    #[prost(uint64, tag = "1")]
    pub(crate) former: u64,
    #[prost(message, optional, tag = "2")]
    pub(crate) member: Option<Member>,
    /// The joining node's public key information as JSON, including the digest of its identity key and its key exchange
    /// public key; absent in a cluster without mTLS.
    #[prost(bytes = "vec", optional, tag = "3")]
    pub(crate) key: Option<Vec<u8>>,
    #[prost(string, optional, tag = "4")]
    pub(crate) invitation: Option<String>,
    #[prost(string, optional, tag = "5")]
    pub(crate) diverged_store: Option<String>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct ClearAlarms {
    #[prost(uint64, repeated, tag = "1")]
    pub(crate) ids: Vec<u64>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct RestoreApps {
    #[prost(message, repeated, tag = "1")]
    pub(crate) apps: Vec<RestoreApp>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct RestoreApp {
    #[prost(message, optional, tag = "1")]
    pub(crate) apply: Option<ApplyApp>,
    #[prost(uint64, tag = "3")]
    pub(crate) version: u64,
    #[prost(message, repeated, tag = "2")]
    pub(crate) past: Vec<super::fleet::wire::HistoryEntry>,
    #[prost(message, optional, tag = "4")]
    pub(crate) sync: Option<super::fleet::wire::SyncState>,
    #[prost(message, repeated, tag = "5")]
    pub(crate) chosen: Vec<super::fleet::wire::ChosenTarget>,
    /// JSON.
    #[prost(bytes = "vec", optional, tag = "6")]
    pub(crate) port_trust: Option<Vec<u8>>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct InitCluster {
    #[prost(string, tag = "1")]
    pub(crate) id: String,
    #[prost(string, tag = "2")]
    pub(crate) name: String,
    #[prost(message, optional, tag = "3")]
    pub(crate) member: Option<Member>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Member {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    #[prost(string, tag = "2")]
    pub(crate) region: String,
    #[prost(string, tag = "3")]
    pub(crate) zone: String,
    #[prost(string, tag = "4")]
    pub(crate) cluster_address: String,
    #[prost(string, tag = "5")]
    pub(crate) admin_address: String,
    #[prost(btree_map = "string, string", tag = "6")]
    pub(crate) labels: BTreeMap<String, String>,
    #[prost(uint32, tag = "7")]
    pub(crate) port_pool_from: u32,
    #[prost(uint32, tag = "8")]
    pub(crate) port_pool_to: u32,
    #[prost(uint32, repeated, tag = "9")]
    pub(crate) reserved_ports: Vec<u32>,
    #[prost(enumeration = "Availability", tag = "10")]
    pub(crate) availability: i32,
    #[prost(string, tag = "11")]
    pub(crate) binary_version: String,
    #[prost(message, optional, tag = "12")]
    pub(crate) drain: Option<Drain>,
    #[prost(uint32, tag = "13")]
    pub(crate) weight: u32,
    #[prost(string, tag = "20")]
    pub(crate) traffic_address: String,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Drain {
    #[prost(enumeration = "DrainPhase", tag = "1")]
    pub(crate) phase: i32,
    #[prost(uint64, tag = "2")]
    pub(crate) since: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) started: u64,
    #[prost(uint64, tag = "4")]
    pub(crate) deadline: u64,
    #[prost(uint64, tag = "5")]
    pub(crate) quiet_ms: u64,
    #[prost(bool, tag = "6")]
    pub(crate) leaves: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub(crate) enum DrainPhase {
    Unknown = 0,
    LameDuck = 1,
    Quiet = 2,
    Draining = 3,
    Empty = 4,
    Cut = 5,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct SetBallot {
    #[prost(uint64, tag = "1")]
    pub(crate) node: u64,
    #[prost(enumeration = "Ballot", tag = "2")]
    pub(crate) ballot: i32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub(crate) enum Ballot {
    Open = 0,
    Preferred = 1,
    Never = 2,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct DrainNode {
    #[prost(uint64, tag = "1")]
    pub(crate) node: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) deadline_ms: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) quiet_ms: u64,
    #[prost(bool, tag = "4")]
    pub(crate) leaves: bool,
    #[prost(bool, tag = "5")]
    pub(crate) cut: bool,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct ScaleApp {
    #[prost(string, tag = "1")]
    pub(crate) app: String,
    /// The number of nodes that should run the app; 0 means all nodes, and absent means the replica count in the app's
    /// spec.
    #[prost(uint32, optional, tag = "2")]
    pub(crate) replicas: Option<u32>,
    #[prost(uint64, optional, tag = "3")]
    pub(crate) if_version: Option<u64>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct SetTarget {
    #[prost(string, tag = "1")]
    pub(crate) app: String,
    #[prost(string, tag = "2")]
    pub(crate) target: String,
    #[prost(oneof = "TargetOrder", tags = "3, 4, 5, 6")]
    pub(crate) order: Option<TargetOrder>,
}

#[derive(Clone, Copy, PartialEq, Oneof)]
pub(crate) enum TargetOrder {
    #[prost(message, tag = "3")]
    Drain(Empty),
    #[prost(message, tag = "4")]
    Undrain(Empty),
    #[prost(uint32, tag = "5")]
    Weigh(u32),
    #[prost(message, tag = "6")]
    WeighAsSpecified(Empty),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub(crate) enum Availability {
    Unknown = 0,
    Active = 1,
    Cordoned = 2,
    Draining = 3,
    Left = 4,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct UpdateMember {
    #[prost(uint64, tag = "1")]
    pub(crate) node: u64,
    #[prost(message, optional, tag = "2")]
    pub(crate) member: Option<Member>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct SetAvailability {
    #[prost(uint64, tag = "1")]
    pub(crate) node: u64,
    #[prost(enumeration = "Availability", tag = "2")]
    pub(crate) availability: i32,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct AmendApp {
    #[prost(string, tag = "1")]
    pub(crate) app: String,
    #[prost(uint64, tag = "2")]
    pub(crate) if_version: u64,
    #[prost(message, repeated, tag = "3")]
    pub(crate) specs: Vec<AmendedSpec>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct AmendedSpec {
    #[prost(uint64, tag = "1")]
    pub(crate) generation: u64,
    /// App spec as canonical JSON.
    #[prost(bytes = "vec", tag = "2")]
    pub(crate) spec: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct ApplyApps {
    #[prost(message, repeated, tag = "1")]
    pub(crate) apps: Vec<ApplyApp>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct ApplyApp {
    /// App spec as canonical JSON.
    #[prost(bytes = "vec", tag = "1")]
    pub(crate) spec: Vec<u8>,
    #[prost(uint64, optional, tag = "2")]
    pub(crate) if_version: Option<u64>,
    #[prost(uint64, repeated, tag = "3")]
    pub(crate) placed: Vec<u64>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct DeleteApp {
    #[prost(string, tag = "1")]
    pub(crate) app: String,
    #[prost(uint64, optional, tag = "2")]
    pub(crate) if_version: Option<u64>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Rollback {
    #[prost(string, tag = "1")]
    pub(crate) app: String,
    #[prost(uint64, optional, tag = "2")]
    pub(crate) to: Option<u64>,
    #[prost(uint64, optional, tag = "3")]
    pub(crate) if_version: Option<u64>,
    #[prost(uint64, repeated, tag = "4")]
    pub(crate) placed: Vec<u64>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct PutBalancer {
    #[prost(message, optional, tag = "1")]
    pub(crate) balancer: Option<Balancer>,
    #[prost(bool, tag = "2")]
    pub(crate) replace: bool,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Balancer {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    #[prost(string, repeated, tag = "2")]
    pub(crate) apps: Vec<String>,
    #[prost(uint64, tag = "3")]
    pub(crate) min_interval_ms: u64,
    #[prost(oneof = "BalancerKind", tags = "4, 5, 6, 7, 8, 11")]
    pub(crate) kind: Option<BalancerKind>,
    #[prost(btree_map = "string, string", tag = "9")]
    pub(crate) labels: std::collections::BTreeMap<String, String>,
    #[prost(bool, tag = "10")]
    pub(crate) hides_clients: bool,
}

#[derive(Clone, PartialEq, Oneof)]
pub(crate) enum BalancerKind {
    #[prost(message, tag = "4")]
    Haproxy(Haproxy),
    #[prost(message, tag = "5")]
    AgentCheck(CheckPort),
    #[prost(message, tag = "6")]
    TcpCheck(CheckPort),
    #[prost(message, tag = "7")]
    Envoy(Envoy),
    #[prost(message, tag = "8")]
    Nginx(Node),
    #[prost(message, tag = "11")]
    Exported(Exported),
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Exported {
    #[prost(bool, tag = "1")]
    pub(crate) forwards_udp: bool,
    #[prost(message, optional, tag = "2")]
    pub(crate) file: Option<ExportedFile>,
    #[prost(bool, tag = "3")]
    pub(crate) has_own_headers: bool,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct ExportedFile {
    #[prost(string, repeated, tag = "1")]
    pub(crate) nodes: Vec<String>,
    #[prost(btree_map = "uint32, bool", tag = "2")]
    pub(crate) ports: std::collections::BTreeMap<u32, bool>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Haproxy {
    #[prost(string, tag = "1")]
    pub(crate) address: String,
    #[prost(uint64, optional, tag = "2")]
    pub(crate) node: Option<u64>,
    #[prost(string, tag = "3")]
    pub(crate) backend: String,
    #[prost(string, tag = "4")]
    pub(crate) prefix: String,
    #[prost(string, tag = "5")]
    pub(crate) options: String,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct CheckPort {
    #[prost(uint32, tag = "1")]
    pub(crate) port: u32,
    #[prost(bool, tag = "2")]
    pub(crate) closes_on_drain: bool,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Envoy {
    #[prost(uint32, tag = "1")]
    pub(crate) port: u32,
    #[prost(string, repeated, tag = "2")]
    pub(crate) admin: Vec<String>,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct TakeControl {
    #[prost(uint64, tag = "1")]
    pub(crate) term: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) node: u64,
    /// Offset from the cluster's monotonic clock to wall-clock time, in milliseconds.
    #[prost(sint64, tag = "70")]
    pub(crate) day_offset_ms: i64,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Coordinate {
    #[prost(uint64, tag = "1")]
    pub(crate) term: u64,
    #[prost(string, tag = "2")]
    pub(crate) app: String,
    #[prost(uint64, tag = "3")]
    pub(crate) generation: u64,
    #[prost(
        oneof = "Transition",
        tags = "4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 30, 31, 32, 33, 34, 35, 36"
    )]
    pub(crate) transition: Option<Transition>,
}

#[derive(Clone, PartialEq, Oneof)]
pub(crate) enum Transition {
    #[prost(message, tag = "4")]
    Advance(Advance),
    #[prost(message, tag = "5")]
    Complete(Empty),
    #[prost(message, tag = "6")]
    RollBack(Reason),
    #[prost(message, tag = "7")]
    RolledBack(Reason),
    #[prost(message, tag = "8")]
    Assign(Assign),
    #[prost(message, tag = "9")]
    Forget(Node),
    #[prost(message, tag = "10")]
    Place(Node),
    #[prost(message, tag = "11")]
    Pause(Reason),
    #[prost(message, tag = "12")]
    ChoosePorts(ChoosePorts),
    #[prost(message, tag = "13")]
    AdvanceDrain(AdvanceDrain),
    #[prost(message, tag = "14")]
    Scale(Scale),
    #[prost(message, tag = "15")]
    Note(Note),
    #[prost(message, tag = "16")]
    RecordPresence(RecordPresence),
    #[prost(message, tag = "30")]
    PlaceStable(Node),
    #[prost(message, tag = "31")]
    JoinRollout(Node),
    #[prost(message, tag = "32")]
    AwaitPromotion(Empty),
    #[prost(message, tag = "33")]
    Adopt(Reason),
    #[prost(message, tag = "34")]
    Replace(Empty),
    #[prost(message, tag = "35")]
    ChooseTarget(crate::codec::fleet::wire::ChosenTarget),
    #[prost(message, tag = "36")]
    FailDrain(Note),
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Note {
    #[prost(uint64, tag = "1")]
    pub(crate) node: u64,
    #[prost(string, tag = "2")]
    pub(crate) message: String,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct RecordPresence {
    #[prost(uint64, tag = "1")]
    pub(crate) node: u64,
    #[prost(enumeration = "Presence", tag = "2")]
    pub(crate) presence: i32,
    #[prost(string, tag = "3")]
    pub(crate) why: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub(crate) enum Presence {
    Unknown = 0,
    Up = 1,
    Down = 2,
    Stopped = 3,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct ChoosePorts {
    #[prost(uint64, tag = "1")]
    pub(crate) node: u64,
    #[prost(uint32, repeated, tag = "2")]
    pub(crate) taken: Vec<u32>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct AdvanceDrain {
    #[prost(uint64, tag = "1")]
    pub(crate) node: u64,
    #[prost(enumeration = "DrainPhase", tag = "2")]
    pub(crate) phase: i32,
    #[prost(string, tag = "3")]
    pub(crate) why: String,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Scale {
    #[prost(uint32, tag = "1")]
    pub(crate) replicas: u32,
    #[prost(uint32, tag = "2")]
    pub(crate) short: u32,
    #[prost(string, tag = "3")]
    pub(crate) reason: String,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Advance {
    #[prost(message, repeated, tag = "1")]
    pub(crate) steps: Vec<NodeStep>,
    #[prost(string, tag = "2")]
    pub(crate) why: String,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct NodeStep {
    #[prost(uint64, tag = "1")]
    pub(crate) node: u64,
    #[prost(oneof = "Step", tags = "2, 3, 4, 5, 6, 7")]
    pub(crate) step: Option<Step>,
}

#[derive(Clone, PartialEq, Oneof)]
pub(crate) enum Step {
    #[prost(uint64, tag = "2")]
    Preparing(u64),
    #[prost(message, tag = "3")]
    Ready(Empty),
    #[prost(message, tag = "4")]
    Shifting(Share),
    #[prost(message, tag = "5")]
    Monitoring(Share),
    #[prost(message, tag = "6")]
    Done(Empty),
    #[prost(string, tag = "7")]
    Failed(String),
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Share {
    #[prost(uint64, tag = "1")]
    pub(crate) since: u64,
    #[prost(uint32, tag = "2")]
    pub(crate) percent: u32,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Steer {
    #[prost(string, tag = "1")]
    pub(crate) app: String,
    #[prost(uint64, optional, tag = "2")]
    pub(crate) if_version: Option<u64>,
    #[prost(enumeration = "Word", tag = "3")]
    pub(crate) word: i32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub(crate) enum Word {
    Unknown = 0,
    Pause = 1,
    Resume = 2,
    Promote = 3,
    PromoteInFull = 4,
    Abort = 5,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Reason {
    #[prost(string, tag = "1")]
    pub(crate) reason: String,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Assign {
    #[prost(uint64, tag = "1")]
    pub(crate) node: u64,
    #[prost(enumeration = "Desired", tag = "2")]
    pub(crate) desired: i32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub(crate) enum Desired {
    Unknown = 0,
    Prepare = 1,
    Serve = 2,
    Drain = 3,
    Remove = 4,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Node {
    #[prost(uint64, tag = "1")]
    pub(crate) node: u64,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Empty {}
