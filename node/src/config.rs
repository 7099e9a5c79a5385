//! Node configuration: [`ConfigFile`] is `node.toml` as written, and [`Config`] is the validated result with defaults
//! applied.

pub use flotilla_node_core::config::{
    AdminSection, CertificatesSection, ClientSecretSource, ClusterSection, Config, ConfigFile, ConsulSection,
    JoinSection, KubernetesSection, LimitsSection, LogFormat, LogSection, MetricsSection, NginxConfig,
    NginxSection, OidcConfig, OidcSection, OtherRegion, OtlpConfig, OtlpProtocol, OtlpSection, PortsSection,
    ProbesSection, RaftSection, RegionSection, Remote, RoleMapping, Roots, TrafficSection,
};
