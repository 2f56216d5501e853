# shellcheck shell=bash
# The user, role and authentication tests of etcdctl.sh, which sources this file. They run last, because
# anonymous requests are rejected while authentication is enabled.

has_auth_status() {
    [[ $("$ETCDCTL" version) != 'etcdctl version: 3.4.'* ]]
}

# Commands whose result depends on the server version are omitted. The differential test covers them, and
# documents what changed.
users() {
    section 'users'
    if has_auth_status; then t auth status; fi
    t auth enable
    t user list
    t role list
    t user add ann:secret
    t user add ann:secret
    t_in hidden user add bob --interactive=false
    t user add carol --no-password
    t user add dave:secret -w json
    t user add
    t user add :secret
    t user list
    t user list -w json
    t user list -w table
    t user get ann
    t user get ann -w json
    t user get nobody
    t_in changed user passwd ann --interactive=false
    t_in changed user passwd nobody --interactive=false
    t user delete dave
    t user delete dave
    t user grant-role ann none
    t user revoke-role ann none
    t user grant-role nobody none
}

roles() {
    section 'roles'
    t role add readers
    t role add readers
    t role add writers
    t role add
    t role list
    t role list -w json
    t role get none
    t role get readers
    t role grant-permission readers read a c
    t role grant-permission readers readwrite foo --prefix
    t role grant-permission readers read single
    t role grant-permission readers write m --from-key
    t role grant-permission readers sometimes x
    t role grant-permission readers read
    t role grant-permission none read x
    t role get readers
    t role get readers -w json
    t role grant-permission readers write a c
    t role get readers
    t role revoke-permission readers a c
    t role revoke-permission readers a c
    t role revoke-permission readers foo
    t role revoke-permission readers foo --prefix
    t role revoke-permission readers m --from-key
    t role get readers
    t role grant-permission writers readwrite '' --prefix
    t role get writers
    t user grant-role ann readers
    t user grant-role ann readers
    t user grant-role ann writers
    t user get ann
    t user get ann --detail
    t user revoke-role ann writers
    t user revoke-role ann writers
    t role delete writers
    t role delete writers
    t user grant-role bob readers
    t role delete readers
    t user get bob
    t role list
}

authentication() {
    local ann=(--user ann:changed) root=(--user root:pass)
    [[ -z ${AUTH_VIA_FIRST_ENDPOINT-} ]] || local ENDPOINTS=$FIRST_ENDPOINT
    section 'authentication'
    quiet put mine/1 one
    quiet put other one
    quiet role add mine
    quiet role grant-permission mine readwrite mine/ --prefix
    quiet role grant-permission mine read other
    quiet user grant-role ann mine
    t "${root[@]}" get mine/1
    t auth disable
    t auth enable
    quiet user add root:pass
    # This grants the missing root role to the root user.
    t auth enable
    t "${root[@]}" auth enable
    if has_auth_status; then t "${root[@]}" auth status; fi
    t get mine/1
    t put mine/1 two
    # The error for a certificate whose common name matches no user depends on the etcd version.
    [[ -n ${TLS-} ]] || t user list
    t "${root[@]}" user get root
    t --user ann:wrong get mine/1
    t --user nobody:pass get mine/1
    t --user carol:pass get mine/1
    t "${ann[@]}" get mine/ --prefix
    t "${ann[@]}" put mine/1 two --prev-kv
    t "${ann[@]}" get other
    t "${ann[@]}" put other two
    t "${ann[@]}" get mine/ other
    t "${ann[@]}" get '' --prefix
    t "${ann[@]}" del mine/1 --prev-kv
    t "${ann[@]}" del mine/ --from-key
    t_in $'value("other") = "one"\n\nput mine/2 then\n\nput mine/2 else\n' "${ann[@]}" txn
    t_in $'value("other") = "one"\n\nput mine/2 then\n\nput other else\n' "${ann[@]}" txn
    t "${ann[@]}" watch secret
    # The client logs from two tasks, in either order.
    write "snapshot save: $(at "$FIRST_ENDPOINT" ctl "${ann[@]}" snapshot save "$WORK/denied.db" 2>&1 | grep '^Error')"
    t "${ann[@]}" member list -w json
    t "${ann[@]}" member promote 1234567890abcdef
    t "${ann[@]}" user get ann
    t "${ann[@]}" user get root
    t "${ann[@]}" role get mine
    t "${ann[@]}" role get root
    t "${ann[@]}" user list
    t "${ann[@]}" role add mine-too
    t_in changed "${ann[@]}" user passwd ann --interactive=false
    t "${ann[@]}" auth disable
    at "$FIRST_ENDPOINT" t "${ann[@]}" endpoint health
    t "${root[@]}" user delete root
    t "${root[@]}" role delete root
    t "${root[@]}" user revoke-role root root
    t "${root[@]}" user revoke-role ann mine
    t "${ann[@]}" get other
    t "${root[@]}" user delete ann
    t "${ann[@]}" get other
    t "${root[@]}" auth disable
    t "${root[@]}" get mine/ --prefix
    t user delete root
    t role delete root
    t auth enable
}

# Requires servers that use a client certificate's common name as the user name.
certificates() {
    local root=(--user root:pass)
    # shellcheck disable=SC2034  # read by ctl
    [[ -z ${AUTH_VIA_FIRST_ENDPOINT-} ]] || local ENDPOINTS=$FIRST_ENDPOINT
    section 'certificates'
    quiet put mine/1 one
    quiet put other one
    quiet role add its-own
    quiet role grant-permission its-own readwrite mine/ --prefix
    quiet user add ann --no-password
    quiet user grant-role ann its-own
    quiet user add root:pass
    t auth enable
    t get mine/1
    t "${root[@]}" get other

    write '$ with the certificate of ann'
    use_cert ann
    t put mine/1 two
    t get mine/ --prefix
    t get other
    t watch other
    t_in $'value("mine/1") = "two"\n\nput mine/2 then\n\nput mine/2 else\n' txn
    t_in $'value("mine/1") = "two"\n\nput mine/2 then\n\nput other else\n' txn
    t user get ann
    t user list
    t "${root[@]}" get other
    t --user root:wrong get mine/1
    t "${root[@]}" auth disable
    t get other
    use_cert nobody
}
