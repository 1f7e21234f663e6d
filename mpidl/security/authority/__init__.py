"""The site's certificate authority (CA), which issues and revokes certificates."""
