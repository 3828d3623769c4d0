//! The two tiers of tests. CONTRIBUTING.md explains which tests belong to each.

/// The attribute that moves a test to the full tier.
pub const FULL_TIER_MARK: &str = r#"#[ignore = "full tier"]"#;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Tier {
    /// The fast tests, and the main path of each feature.
    Default,
    /// All tests, including those of the default tier.
    Full,
}
