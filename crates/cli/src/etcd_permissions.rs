//! The permissions that a role of etcd really has, for `migrate` and `import`.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvorum_etcd_snapshot::Permission;

/// The permission types of a role, by key and range end, all in etcd's notation.
pub(crate) type Permissions = BTreeMap<(Bytes, Bytes), i32>;

/// Returns one permission for each range in `listed`, and the number of invalid permissions that were left out.
pub(crate) fn effective(listed: impl IntoIterator<Item = Permission>) -> (Permissions, usize) {
    let mut permissions = Permissions::new();
    let mut invalid = 0;
    for permission in listed {
        if !is_valid(&permission) {
            invalid += 1;
            continue;
        }

        // etcd can list a range twice with different types, and then allows both.
        let Permission { kind, key, range_end } = permission;
        let merged = permissions.entry((key, range_end)).or_insert(kind);
        if *merged != kind {
            *merged = Permission::READ_WRITE;
        }
    }
    (permissions, invalid)
}

/// Returns whether a current release would grant the permission. etcd before 3.4.25 and 3.5.8 also accepted an
/// empty key, and an empty range.
fn is_valid(Permission { kind, key, range_end }: &Permission) -> bool {
    let is_known = matches!(*kind, Permission::READ | Permission::WRITE | Permission::READ_WRITE);
    let has_end = !matches!(range_end.as_ref(), b"" | b"\0");
    is_known && !key.is_empty() && (!has_end || key < range_end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permissions_on_one_range_are_merged_and_invalid_ones_counted() {
        let listed = [
            (Permission::WRITE, "a", "b"),
            (Permission::READ, "a", "b"),
            (Permission::READ, "a", ""),
            (Permission::READ, "a", ""),
            (Permission::WRITE, "z", "\0"),
            (Permission::READ, "b", "b"),
            (Permission::READ, "", "b"),
            (7, "c", ""),
        ];
        let listed =
            listed.map(|(kind, key, end)| Permission { kind, key: key.into(), range_end: end.into() });
        let expected =
            [("a", "", Permission::READ), ("a", "b", Permission::READ_WRITE), ("z", "\0", Permission::WRITE)];
        let expected = expected.map(|(key, end, kind)| ((key.into(), end.into()), kind));
        assert_eq!(effective(listed), (expected.into(), 3));
    }
}
