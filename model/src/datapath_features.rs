//! The table of what each data path supports. Users meet a difference only on eBPF nodes of release 0.1.

use std::fmt;

use crate::{
    Proto,
    row::Datapath,
    spec::{Lb, SourceIp, Traffic},
};

/// An ability that a data path may lack.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Feature {
    /// A value of `--lb`.
    Lb(Lb),
    /// Published ports that admit only some clients.
    AllowFrom,
    /// Published ports of this protocol.
    Protocol(Proto),
    /// A value of `--source-ip`.
    SourceIp(SourceIp),
    /// Timeouts of idle flows other than the defaults.
    IdleTimeout,
    /// Translating a packet's destination on the backend's node. Without it, the sending node translates.
    LateTranslation,
}

impl Datapath {
    /// Every data path.
    pub const ALL: [Datapath; 2] = [Datapath::Ebpf, Datapath::Ipvs];

    /// Whether this data path implements `feature`.
    pub const fn supports(self, feature: Feature) -> bool {
        !matches!((self, feature), (Datapath::Ipvs, Feature::LateTranslation))
    }

    /// The same for a node that runs release 0.1.
    pub const fn supported_in_0_1(self, feature: Feature) -> bool {
        #[rustfmt::skip]
        let (ebpf, ipvs) = match feature {
            Feature::Lb(Lb::Maglev)                    => (true,  true),
            Feature::Lb(_)                             => (false, true),
            Feature::AllowFrom                         => (false, true),
            Feature::Protocol(Proto::Tcp | Proto::Udp) => (true,  true),
            Feature::Protocol(Proto::Sctp)             => (false, true),
            Feature::SourceIp(SourceIp::Preserve)      => (true,  true),
            Feature::SourceIp(SourceIp::Masquerade)    => (false, true),
            Feature::IdleTimeout                       => (false, true),
            Feature::LateTranslation                   => (true,  false),
        };
        match self {
            Datapath::Ebpf => ebpf,
            Datapath::Ipvs => ipvs,
        }
    }

    /// The name in messages. Settings and JSON use lower case.
    pub const fn title(self) -> &'static str {
        match self {
            Datapath::Ebpf => "eBPF",
            Datapath::Ipvs => "IPVS",
        }
    }
}

impl fmt::Display for Feature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Feature::Lb(lb) => write!(f, "--lb {lb}"),
            Feature::AllowFrom => f.write_str("--allow-from"),
            Feature::Protocol(proto) => write!(f, "{proto}"),
            Feature::SourceIp(source) => write!(f, "--source-ip {source}"),
            Feature::IdleTimeout => f.write_str("--idle-timeout"),
            Feature::LateTranslation => f.write_str("translation on the backend's node"),
        }
    }
}

impl Traffic {
    /// Features that the options need, except for options at their defaults or as in `old`.
    pub fn features_since(&self, old: &Traffic) -> impl Iterator<Item = Feature> + use<> {
        fn is_new<T: Default + PartialEq>(value: &T, old: &T) -> bool {
            value != old && *value != T::default()
        }
        let Traffic {
            lb,
            source_ip,
            allow_from,
            timeouts,
            // It depends on the release alone.
            sticky: _,
        } = self;
        let features = [
            is_new(lb, &old.lb).then_some(Feature::Lb(*lb)),
            is_new(source_ip, &old.source_ip).then_some(Feature::SourceIp(*source_ip)),
            is_new(allow_from, &old.allow_from).then_some(Feature::AllowFrom),
            is_new(timeouts, &old.timeouts).then_some(Feature::IdleTimeout),
        ];
        features.into_iter().flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_data_path_supports_the_defaults() {
        for datapath in Datapath::ALL {
            assert!(datapath.supported_in_0_1(Feature::Lb(Lb::default())));
            assert!(datapath.supported_in_0_1(Feature::SourceIp(SourceIp::default())));
        }
    }

    #[test]
    fn a_change_needs_only_the_features_of_the_options_that_it_sets() {
        let from = |net: &str| Traffic {
            lb: Lb::Rr,
            allow_from: [net.parse().unwrap()].into(),
            ..Traffic::default()
        };
        let old = from("192.0.2.0/24");
        assert_eq!(
            Vec::from_iter(old.features_since(&Traffic::default())),
            [Feature::Lb(Lb::Rr), Feature::AllowFrom]
        );
        assert_eq!(
            Vec::from_iter(from("198.51.100.0/24").features_since(&old)),
            [Feature::AllowFrom]
        );
        assert_eq!(old.features_since(&old).count(), 0);
        assert_eq!(Traffic::default().features_since(&old).count(), 0);
    }
}
