# These pages use the manual's words, and would come before its pages in the site's search.
search:
  exclude: true
