image: shop.example/menu:1
password: change-me
migration: echo migrated >> /data/migrations
server: exec httpd -f -p 8080 -h /data
memory: 64Mi
storageClass: null
