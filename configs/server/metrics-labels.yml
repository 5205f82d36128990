# Gives each series the label `site` of the login that has sent it, so that no site can write another's series.
# To start VictoriaMetrics by hand, run: cd server && victoria-metrics -httpListenAddr=127.0.0.1:8428 -relabelConfig=metrics-labels.yml
#
# nginx appends the label `trivet_login`. A site may send labels of both names, even several times. `labelmap` copies each match in turn, so
# the last one wins, where `replace` would take the first.
- { action: labeldrop, regex: site }
- { action: labelmap, regex: trivet_login, replacement: site }
- { action: labeldrop, regex: trivet_login }
