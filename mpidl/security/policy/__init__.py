"""Authorization: the site's access policy, and bearer tokens for clients."""
